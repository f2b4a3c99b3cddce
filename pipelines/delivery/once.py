"""For `foreachBatch` functions that write with SQLAlchemy: a transaction that commits once per batch."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from sqlalchemy import Connection, Engine, inspect, text

from pipelines.delivery.callback import running_batch
from pipelines.delivery.guarantees import AT_LEAST_ONCE, EXACTLY_ONCE, Guarantee
from pipelines.delivery.ledger import COLUMNS, TABLE, Ledger
from pipelines.delivery.writes.base import Once, Outcome
from statestore.errors import InvalidInput
from statestore.failpoints import reach

__all__ = ["run_once"]
_KIND = "sqlalchemy"


def run_once(engine: Engine, work: Callable[[Connection], object], *, name: str = "transaction") -> bool:
    """Call `work` in a transaction, unless an earlier attempt of this batch committed it. Returns whether it was called.

    `work` must not commit. `name` tells the function's transactions apart, and is shown in Dagster. Raises
    `InvalidInput` outside the thread of a `foreachBatch` function.
    """
    batch = running_batch()
    if batch is None:
        raise InvalidInput("run_once was called outside a foreachBatch function", hint="call it in that function")
    url = engine.url
    target = f"{url.get_backend_name()}://{url.host or ''}/{url.database or ''} {name}"
    if not batch.callback.exactly_once:
        with engine.begin() as connection:
            work(connection)
        batch.report(_KIND, target, Guarantee(AT_LEAST_ONCE, "exactly_once_writes is off"))
        return True
    return not batch.once(_KIND, name, target, lambda once: _transaction(engine, work, once)).skipped


def _transaction(engine: Engine, work: Callable[[Connection], object], once: Once) -> Outcome:
    guarantee = Guarantee(EXACTLY_ONCE, "the transaction includes a ledger entry")
    if once.is_due((_KIND, str(engine.url))):
        with engine.begin() as connection:
            if not inspect(connection).has_table(TABLE):
                connection.exec_driver_sql(f"CREATE TABLE {TABLE} ({COLUMNS})")
            Ledger(_Statements(connection)).remove_old(once.key)
        once.done((_KIND, str(engine.url)))
    with engine.begin() as connection:
        if getattr(connection.connection.dbapi_connection, "autocommit", False) is True:
            raise InvalidInput("run_once needs transactions", hint="create the engine without AUTOCOMMIT")
        ledger = Ledger(_Statements(connection))
        entry = ledger.entry(once.key)
        if entry is not None and entry.batch_id == once.batch_id:
            return Outcome(guarantee, skipped=True)
        ledger.record(once.key, entry)
        work(connection)
        reach("write.before-commit")
    return Outcome(guarantee)


class _Statements:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def update(self, sql: str, *parameters: object) -> int:
        return int(self._execute(sql, parameters).rowcount)

    def query(self, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        return [tuple(row) for row in self._execute(sql, parameters)]

    def _execute(self, sql: str, parameters: tuple[object, ...]) -> Any:
        first, *rest = sql.split("?")
        named = first + "".join(f":p{number}{part}" for number, part in zip(count(), rest))
        return self._connection.execute(text(named), {f"p{n}": value for n, value in enumerate(parameters)})
