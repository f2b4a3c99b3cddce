"""For `foreachBatch` functions that write with SQLAlchemy: a transaction that commits once per batch."""

import uuid
from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import count
from typing import Any

from sqlalchemy import Connection, Engine, inspect, text
from sqlalchemy.exc import DBAPIError, IntegrityError

from pipelines.config.postgres import END_IDLE_TRANSACTION
from pipelines.delivery.callback import running_batch
from pipelines.delivery.writes.closures import Unidentifiable, fingerprint_of
from pipelines.delivery.writes.transaction_witness import TransactionWitness
from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.tables.batch import SinkFailed
from pipelines.tables.ledger import COLUMNS, TABLE, Entry, Ledger, entries_condition, witness_text
from pipelines.tables.write_terms import AT_LEAST_ONCE, EXACTLY_ONCE, Guarantee
from pipelines.tables.writes.base import Call, Committed, Refused, Target
from statestore.errors import InvalidInput
from statestore.failpoints import reach

__all__ = ["run_once"]
_KIND = "sqlalchemy"
# It begins the fingerprint of work that no replay can recognize.
_UNIDENTIFIED = "unidentified-"
Work = Callable[[Connection], object]


def run_once(engine: Engine, work: Work, *, name: str = "transaction", restore_deleted: bool = True) -> bool:
    """Call `work` in a transaction, unless an earlier attempt of this batch committed it. Returns whether it was called.

    A replay recognizes `work` by `name`, its code and the values that it captures. It calls `work` again if the rows that
    it inserted have been deleted or updated, unless `restore_deleted` is False. `work` must not commit. `name` is shown
    in Dagster. Raises `InvalidInput` outside the thread of a `foreachBatch` function, and `SinkFailed` if an earlier
    attempt has committed other work under this `name`, which may be the same work before an edit.
    """
    batch = running_batch()
    if batch is None:
        hint = "call it in that function; in a preview, leave out --call"
        raise InvalidInput("run_once was called outside a foreachBatch function", hint=hint)
    if batch.callback.observer is not None:
        batch.callback.observer.before_run_once()
    url = engine.url
    shown = f"{url.get_backend_name()}://{url.host or ''}/{url.database or ''} {name}"
    ref = SinkRef(SinkKind.OTHER, _KIND, name)
    transaction = _Transaction(engine, work, name, batch.call, restore_deleted=restore_deleted)
    with batch.outcomes.noting(shown, lambda: transaction.fingerprint):
        if not batch.callback.exactly_once:
            transaction.write_plainly()
            batch.report(ref, shown, Guarantee(AT_LEAST_ONCE, "exactly_once_writes is off"))
            return True
        return not batch.once(ref, shown, transaction)


class _Transaction(Target):
    guarantee = Guarantee(EXACTLY_ONCE, "the transaction includes a ledger entry")

    def __init__(self, engine: Engine, work: Work, name: str, call: Call, *, restore_deleted: bool) -> None:
        self._engine, self._work, self._name, self._call = engine, work, name, call
        self.looks_for_rows = restore_deleted
        self._entries: dict[str, Entry | None] = {}
        # The write ids under which earlier attempts have committed work that this may be a new version of.
        self._unmatched: list[str] = []

    @property
    def location(self) -> object:
        return str(self._engine.url)

    @cached_property
    def fingerprint(self) -> str:
        try:
            return fingerprint_of(self._work)
        except Unidentifiable as what:
            self.guarantee = Guarantee(AT_LEAST_ONCE, f"the work captures {what}, so a replay cannot recognize it")
            return _UNIDENTIFIED + uuid.uuid4().hex

    def committed(self, write_id: str) -> Committed | None:
        with self._engine.begin() as connection:
            if _commits_each_statement(connection):
                raise Refused("the engine is in AUTOCOMMIT mode, so it has no transactions")
            try:
                self._prepare(connection)
                entry = self._entries[write_id] = Ledger(_Statements(connection)).entry(self._call.key(write_id))
            except DBAPIError as error:
                if error.connection_invalidated:
                    raise
                said = str(error.orig).partition("\n")[0][:200]
                raise Refused(f"the database refused the ledger {TABLE}: {said}") from error
        self._call.done((_KIND, self.location))
        if entry is None or entry.batch_id != self._call.batch_id:
            return None
        details = entry.details or {}
        return Committed(write_id, details.get("work"), details.get("token", ""), details.get("evidence"))

    def _prepare(self, connection: Connection) -> None:
        if self._call.is_due((_KIND, self.location)):
            ledger = Ledger(_Statements(connection))
            if not inspect(connection).has_table(TABLE):
                connection.exec_driver_sql(f"CREATE TABLE {TABLE} ({COLUMNS})")
                if connection.dialect.name == "postgresql":
                    ledger.keep_out_of_publications()
            ledger.remove_old(self._call.key(""))

    def is_unchanged(self, committed: Committed) -> bool:
        # An entry of version 1 says only that a transaction of this name committed.
        if committed.fingerprint is None:
            return True
        with self._engine.connect() as connection:
            return committed.evidence is not None and TransactionWitness.of(connection).is_unchanged(committed.evidence)

    def note_unmatched(self, earlier: Sequence[Committed]) -> None:
        # Work without a fingerprint is declared to be at-least-once.
        if not self.fingerprint.startswith(_UNIDENTIFIED):
            self._unmatched = [each.write_id for each in earlier if not str(each.fingerprint).startswith(_UNIDENTIFIED)]

    def append(self, write_id: str, token: str) -> bool:
        fingerprint = self.fingerprint
        with self._engine.begin() as connection:
            witness = TransactionWitness.of(connection)
            evidence = self._watch(witness)
            if witness.only_deletes:
                self.guarantee = Guarantee(AT_LEAST_ONCE, "it only deletes rows, which a replay must do again")
                return False
            # Only the work's statements show whether it needs an entry. The error rolls them back.
            if self._unmatched:
                raise self._changed_work()
            if evidence is None and self.looks_for_rows:
                reason = "it inserts into a large table without a growing integer key, so a replay cannot find the rows"
                self.guarantee = Guarantee(AT_LEAST_ONCE, reason)
            if connection.dialect.name == "postgresql":
                # Not earlier, because the work may wait for something else for any time.
                connection.exec_driver_sql(END_IDLE_TRANSACTION)
            # After the work, because MySQL commits implicitly at TRUNCATE and CREATE TABLE.
            details = witness_text(work=fingerprint, token=token, evidence=evidence)
            Ledger(_Statements(connection)).record(self._call.key(write_id), self._entries[write_id], details)
            reach("write.before-commit")
        return True

    def _watch(self, witness: TransactionWitness) -> dict[str, Any] | None:
        try:
            return witness.watch(self._work)
        except IntegrityError as error:
            if self._unmatched:
                raise self._changed_work() from error
            if not any(each and each.batch_id == self._call.batch_id for each in self._entries.values()):
                raise
            raise SinkFailed(
                "a replay called the work of run_once again, and its rows violate a constraint",
                cause=str(error.orig).partition("\n")[0],
                hint="if the rows are meant to be updated or deleted afterwards, pass restore_deleted=False",
            ) from error

    def _changed_work(self) -> SinkFailed:
        entries = entries_condition(self._call.identity, self._call.batch_id, self._unmatched)
        return SinkFailed(
            "run_once has committed this batch under this name, with other code, values or another version of Python",
            name=self._name,
            batch=self._call.batch_id,
            hint=f"to keep what it has committed and go on, run `UPDATE {TABLE} SET witness = '' WHERE {entries}` in "
            f"that database; to run the work again, undo its changes and run `DELETE FROM {TABLE} WHERE {entries}`; "
            "then start the pipeline",
        )

    def write_plainly(self) -> None:
        with self._engine.begin() as connection:
            self._work(connection)


def _commits_each_statement(connection: Connection) -> bool:
    driver: Any = connection.connection.dbapi_connection
    try:
        return connection.dialect.detect_autocommit_setting(driver)
    except NotImplementedError:
        # For dialects that do not report autocommit.
        return getattr(driver, "autocommit", False) is True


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
