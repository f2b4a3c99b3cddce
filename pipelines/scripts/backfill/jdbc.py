"""Replaces a slice of a PostgreSQL, MariaDB or MySQL table in one transaction.

Rows have no key, so those of each second that differs are deleted and inserted again. The transaction also changes a
ledger entry of its own, only if that is as it was before the comparison. So of two drivers only one commits.
"""

from __future__ import annotations

import hashlib
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing

from pyspark.sql import DataFrame, SparkSession

from pipelines.delivery.ledger import Entry, Ledger, WriteKey
from pipelines.delivery.writes.base import Call, Refused, Write
from pipelines.delivery.writes.jdbc import JdbcTarget
from pipelines.delivery.writes.replay import write_id
from pipelines.scripts.backfill.appenders import Appender, spellings
from pipelines.scripts.backfill.appends import JDBC, Append
from pipelines.scripts.backfill.slices import BY_HAND, Difference, Slice
from pipelines.scripts.backfill.time_column import LOCAL, quoted
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach

_FETCHED = "10000"


class _Staged(JdbcTarget):
    """Rows in a staging table beside the target, as for a live append."""

    def read(self, *, is_local: bool, staged: bool = False) -> DataFrame:
        """The target's rows, or the staged ones as the target would store them."""
        options = {"fetchsize": _FETCHED, **self.write.options}
        options |= {"dbtable": self._staging if staged else self._table, "preferTimestampNTZ": str(is_local)}
        rows = self.write.frame.sparkSession.read.format("jdbc").options(**options).load()
        return rows.select(*map(quoted, self._columns)).toDF(*self.write.frame.columns)

    def entry(self, key: WriteKey) -> Entry | None:
        """Read a ledger entry, after creating the ledger and dropping the staging tables that a crash has left."""
        self._require_ledger()
        return self._ledger.entry(key)

    def other_writers(self, appenders: Sequence[Appender]) -> list[str]:
        """The other queries that write the target, according to its ledger or to their definitions."""
        entries = self._db.query(f"SELECT DISTINCT owner_name, write_id FROM {self._ledger.table}")
        # The ledger has only a hash of the table's name as it was written.
        ids = {write_id(JDBC, each, 0) for each in spellings(self._table)}
        owners = {owner for owner, found in entries if found in ids}
        database, nearby = self.write.destination({})[2].partition(" ")[0], {owner for owner, _ in entries}
        for each in appenders:
            if each.may_write(self._table) and (each.database == database or each.owner in nearby):
                owners.add(each.owner)
        return sorted(owners - {self.call.owner})

    def commit(self, times: _Staged | None, record: Callable[[Ledger], None]) -> None:
        """Insert the rows, after deleting the target's rows with the values that `times` has staged, one for each."""
        db, columns = self._db, ", ".join(map(self._db.quoted, self._columns))
        statements = [(f"INSERT INTO {self._table} ({columns}) SELECT {columns} FROM {self._staging}", self.rows.count)]
        if times is not None:
            column = db.quoted(times._columns[0])
            delete = f"DELETE FROM {self._table} WHERE {column} IN (SELECT {column} FROM {times._staging})"
            statements.insert(0, (delete, times.rows.count))
        with db.transaction():
            for statement, rows in statements:
                if db.update(statement) != rows:
                    raise Unavailable("the table's rows changed during the backfill", table=self._table)
            record(self._ledger)
            reach("reload.before-commit")
        reach("reload.committed")


class JdbcSink:
    """The table that `append` writes, for the query `owner` whose live batches have this `identity` in the ledger.

    No row is deleted if the ledger or `appenders` show that another query writes the table.
    """

    # A column with fewer digits rounds a time, possibly into the next hour.
    margin_s = 1

    def __init__(
        self, session: SparkSession, append: Append, owner: str, identity: str, appenders: Sequence[Appender] = ()
    ) -> None:
        self._appenders = appenders
        self._session, self._append, self._owner, self._identity = session, append, owner, identity
        own = hashlib.sha256(f"backfill\n{append.option('dbtable')}".encode()).hexdigest()[:16]
        self._key = WriteKey(identity, owner, 0, own)

    def replace(self, wanted: DataFrame, part: Slice) -> Counter[str]:
        call = Call(self._identity, self._owner, 0, uuid.uuid4().hex[:8], True, {}, None, (), {})
        with ExitStack() as stack:

            def staged(rows: DataFrame) -> _Staged:
                write = Write(rows, JDBC, "append", dict(self._append.options))
                return stack.enter_context(closing(_Staged(write, call)))

            try:
                return self._replace(staged(wanted), staged, part)
            except Refused as refusal:
                raise InvalidInput(f"the table's rows cannot be replaced: {refusal}") from refusal

    def _replace(self, given: _Staged, staged: Callable[[DataFrame], _Staged], part: Slice) -> Counter[str]:
        before, is_local = given.entry(self._key), part.time.kind == LOCAL
        wanted, known = (part.of(given.read(is_local=is_local, staged=each)) for each in (True, False))
        found = Difference(wanted, known, part)
        if found.removed and (others := given.other_writers(self._appenders)):
            raise InvalidInput("another query appends to the table", queries=", ".join(others), hint=BY_HAND)

        def record(ledger: Ledger) -> None:
            ledger.record(self._key, before)
            part.fence()

        if found.removed and not part.dry_run:
            times = found.in_changed_seconds(known, part.time).select(quoted(part.time.path[0]))
            staged(found.in_changed_seconds(wanted, part.time)).commit(staged(times), record)
        elif found.added and not part.dry_run:
            staged(found.missing).commit(None, record)
        return found.counts
