"""Replaces a slice of a Delta table in one commit, which leaves the `txnVersion` of the live query as it is.

The transaction begins before the comparison and reads the whole table. So the commit fails if anyone, such as a newer
driver, has changed rows since.
"""

import json
from collections import Counter
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from urllib.parse import unquote

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from pipelines.plan.rejected_ranges import RangesRejected, allow_flag
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.java import called, items
from pipelines.spark.scala import java_class, option, seq, session_state, sql_class, sql_object, substitution
from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.edited_rows import EditedRows
from pipelines.tables.delta.edits import ACCEPTED_TAG, EditHistory
from pipelines.tables.delta.log import DeltaLog, is_conflict
from pipelines.tables.owner import REWIND_NOTE, Owner
from pipelines.tables.slices import Difference, Slice, by_hand, periods_of, with_partition_values
from pipelines.tables.time_column import HOUR_S
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach

_KEPT_OPTIONS = ("mergeschema", "maxrecordsperfile", "compression", "optimizewrite")
_CAUSES_SHOWN = 5


class DeltaReplace:
    """The `Replaceable` for a Delta table. For an `owner` without identities it is a destination, and is created if missing."""

    # A cast to the table's type may round a number into the next hour.
    margin_s = 1

    def __init__(self, log: DeltaLog, owner: Owner, options: Mapping[str, str]) -> None:
        self._session, self._log, self._owner = log.session, log, owner
        self._options = {name: value for name, value in options.items() if name.lower() in _KEPT_OPTIONS}
        self._history = EditHistory(log, owner)

    def created_ms(self) -> int | None:
        snapshot = self._log.snapshot()
        if snapshot.version() < 0:
            return None
        created = snapshot.metadata().createdTime()
        return int(created.get()) if created.isDefined() else 0

    def as_stored(self, rows: DataFrame) -> AbstractContextManager[DataFrame]:
        return nullcontext(self._converted(rows, self._log.snapshot()))

    def _converted(self, rows: DataFrame, snapshot: Any) -> DataFrame:
        """The rows with the casts of Delta's streaming sink, which its batch writer lacks, and with partition values."""
        if snapshot.version() < 0:
            return rows
        if self._owner.identities:
            mode = sql_class("streaming.OutputMode").Append()
            context = self._session._jsparkSession.sqlContext()
            options = self._delta_options(self._options)
            sink = sql_class("delta.sources.DeltaSink")(
                context, self._log.java.dataPath(), seq(), mode, options, option()
            )
            schema = _private(sink, "getWriteSchema", snapshot.protocol(), snapshot.metadata(), rows._jdf.schema())
            rows = DataFrame(_private(sink, "castDataIfNeeded", rows._jdf, schema), self._session)
        return with_partition_values(rows, items(snapshot.metadata().partitionColumns()))

    def _delta_options(self, options: Mapping[str, str]) -> Any:
        conf = session_state(self._session).conf()
        return sql_class("delta.DeltaOptions")(substitution(options), conf)

    def survey(self, since_ms: int | None) -> Generator[None, None, bool]:
        snapshot = self._log.snapshot()
        if snapshot.version() < 0:
            return False
        yield from self._history.read(snapshot.version(), since_ms)
        writers = items(snapshot.transactions().keys())
        has_other_rows = any(map(self._adds_other_rows, self._history.recent()))
        return bool(self._history.edits()) or has_other_rows or self._has_earlier_writer(snapshot.version(), writers)

    def replace(self, wanted: DataFrame, part: Slice) -> Counter[str]:
        transaction = self._log.transaction()
        transaction.readWholeTable()
        exists = transaction.readVersion() >= 0
        writers = items(transaction.snapshot().transactions().keys()) if exists else []
        if self._owner.identities and not exists:
            raise InvalidInput("the query's Delta table does not exist", hint="wait for its first batch")
        if writers and not self._owner.identities:
            raise InvalidInput("a streaming query writes to the destination", hint="name a new path")
        wanted = self._converted(wanted, transaction.snapshot())
        stored = self._log.rows() if exists else wanted.limit(0)
        part = part.stored_in(stored)
        wanted = part.of(wanted)
        known = part.of(stored)
        found = Difference(wanted, known, part)
        if exists and (found.added or found.removed):
            self._history.catch_up(transaction.readVersion())
        if found.removed and self._may_be_shared(known, transaction.readVersion(), writers):
            message = "the range may have rows of another writer, which a backfill would delete"
            raise found.rejection("removed", InvalidInput(message, hint=by_hand(self._owner.name)))
        if found.added and not part.allows_differences:
            self._require_none_erased(found.hours_with("added"), transaction.snapshot(), part)
        if not part.dry_run and (found.added or found.removed):
            # An append does not fail the streams that read the table, as a deletion does.
            rows, condition = (wanted, part.condition) if found.removed else (found.missing, None)
            self._commit(transaction, rows, condition, part)
        return found.counts

    def _commit(self, transaction: Any, rows: DataFrame, condition: str | None, part: Slice) -> None:
        java, options = self._session._jsparkSession, dict(self._options)
        if condition is not None:
            options |= {"replaceWhere": condition, "partitionOverwriteMode": "static"}
        mode = sql_class("SaveMode").valueOf("Append" if condition is None else "Overwrite")
        arguments = self._log.java, mode, self._delta_options(options), seq(), substitution({}), rows._jdf
        command = called(sql_object("delta.commands.WriteIntoDelta"), "apply", *arguments)
        actions = called(command, "write", transaction, java)
        about = mode, option(), option(condition), option(self._owner.backfill_note)
        operation = called(sql_object("delta.DeltaOperations$Write"), "apply", *about)
        tags = {ACCEPTED_TAG: json.dumps([part.seconds.start, part.seconds.stop])} if part.allows_differences else {}
        part.fence()
        reach("sink-backfill.before-commit")
        try:
            transaction.commit(actions, operation, substitution(tags))
        except SPARK_ERRORS as error:
            if is_conflict(error):
                raise Unavailable("another writer changed the Delta table during the backfill") from error
            raise
        reach("sink-backfill.committed")

    def _require_none_erased(self, hours: set[int], snapshot: Any, part: Slice) -> None:
        """Raise `RangesRejected` if someone else has removed rows in one of these hours, which would get new ones."""
        erased: set[int] = set()
        causes = []
        for edit in self._history.edits():
            if open_hours := {hour for hour in hours - erased if not self._history.is_accepted(edit, hour * HOUR_S)}:
                seconds = range(min(open_hours) * HOUR_S, (max(open_hours) + 1) * HOUR_S)
                rows = EditedRows(self._log, snapshot, self._history.actions(edit, with_older=False))
                if lost := rows.lost_hours(part.time, seconds, part.compared) & open_hours:
                    erased |= lost
                    causes.append(edit)
        if erased:
            error = InvalidInput(
                "the backfill would add rows where someone else has removed some, so those may come back",
                removed_by=", ".join(map(str, causes[:_CAUSES_SHOWN])),
                hint=f"leave out these hours; or add {allow_flag(self._owner.name)}, which brings the removed rows back "
                "unless you first deploy a filter for them",
            )
            raise RangesRejected.of(error, periods_of(erased))

    def _may_be_shared(self, known: DataFrame, version: int, writers: list[str]) -> bool:
        """Whether the log's last commits show that another writer may have rows in the slice."""
        if self._has_earlier_writer(version, writers):
            return True
        foreign: set[str] = set()
        for commit in self._history.recent():
            # A rewind adds only files of earlier commits.
            if (commit.removed & foreign and not commit.note.startswith(REWIND_NOTE)) or self._adds_other_rows(commit):
                foreign |= commit.added
        files = known.select(F.input_file_name()).distinct().collect() if foreign else []
        return not {_name(each) for (each,) in files}.isdisjoint(map(_name, foreign))

    def _adds_other_rows(self, commit: Commit) -> bool:
        """A deletion and a compaction only copy rows to new files."""
        only_copies = not commit.changes_rows or commit.operation == "DELETE" or commit.note.startswith(REWIND_NOTE)
        return bool(commit.added) and not only_copies and not self._owner.wrote(commit.applications, commit.note)

    def _has_earlier_writer(self, version: int, writers: list[str]) -> bool:
        """Whether another writer is known, and there are commits before the recent ones."""
        return len(self._history.recent()) <= version and not all(self._owner.wrote([each]) for each in writers)


def _name(url: str) -> str:
    return unquote(url.rpartition("/")[2])


def _private(owner: Any, name: str, *arguments: Any) -> Any:
    """Call a private method of a Java object."""
    (method,) = (each for each in owner.getClass().getDeclaredMethods() if each.getName() == name)
    method.setAccessible(True)
    return method.invoke(owner, java_class("java.util.ArrayList")(list(arguments)).toArray())
