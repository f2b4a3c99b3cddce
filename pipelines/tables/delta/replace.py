"""Replaces a slice of a Delta table in one commit, which leaves the `txnVersion` of the live query as it is.

The transaction begins before the comparison and reads the whole table. So the commit fails if anyone, such as a newer
driver, has changed rows since.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from urllib.parse import unquote

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.java import called, items
from pipelines.spark.scala import java_class, option, seq, session_state, sql_class, sql_object, substitution
from pipelines.tables.delta.log import Commit, DeltaLog
from pipelines.tables.owner import REWIND_NOTE, Owner
from pipelines.tables.slices import BY_HAND, Difference, Slice, with_partition_values
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach

_KEPT_OPTIONS = ("mergeschema", "maxrecordsperfile", "compression", "optimizewrite")
_COMMITS_MAX = 1000


class DeltaReplace:
    """The `Replaceable` for a Delta table. For an `owner` without identities it is a destination, and is created if missing."""

    # A cast to the table's type may round a number into the next hour.
    margin_s = 1

    def __init__(self, log: DeltaLog, owner: Owner, options: Mapping[str, str]) -> None:
        self._session, self._log, self._owner = log.session, log, owner
        self._options = {name: value for name, value in options.items() if name.lower() in _KEPT_OPTIONS}
        self._commits: dict[int, Commit] = {}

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
        if found.removed:
            self._require_ours(known, transaction.readVersion(), writers)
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
        part.fence()
        reach("sink-backfill.before-commit")
        try:
            transaction.commit(actions, operation)
        except SPARK_ERRORS as error:
            if "DELTA_CONCURRENT" in str(error):
                raise Unavailable("another writer changed the Delta table during the backfill") from error
            raise
        reach("sink-backfill.committed")

    def _require_ours(self, known: DataFrame, version: int, writers: list[str]) -> None:
        """Raise `InvalidInput` if the log's last commits show that another writer may have rows in the slice."""
        foreign: set[str] = set()
        commits = self._recent(version)
        for commit in commits:
            if commit.note.startswith(REWIND_NOTE):
                # It adds only files of earlier commits.
                continue
            is_ours = self._owner.wrote(commit.applications, commit.note)
            # A deletion and a compaction only copy rows to new files.
            if commit.removed & foreign or (commit.changes_rows and commit.operation != "DELETE" and not is_ours):
                foreign |= commit.added
        is_shared = len(commits) <= version and not all(self._owner.wrote([each]) for each in writers)
        if foreign and not is_shared:
            files = known.select(F.input_file_name()).distinct().collect()
            is_shared = not {_name(each) for (each,) in files}.isdisjoint(map(_name, foreign))
        if is_shared:
            raise InvalidInput("the range may have rows of another writer, which a backfill would delete", hint=BY_HAND)

    def _recent(self, version: int) -> list[Commit]:
        found = []
        for number in range(version, max(-1, version - _COMMITS_MAX), -1):
            if number not in self._commits:
                if (commit := self._log.commit(number)) is None:
                    break
                self._commits[number] = commit
            found.append(self._commits[number])
        return found[::-1]


def _name(url: str) -> str:
    return unquote(url.rpartition("/")[2])


def _private(owner: Any, name: str, *arguments: Any) -> Any:
    """Call a private method of a Java object."""
    (method,) = (each for each in owner.getClass().getDeclaredMethods() if each.getName() == name)
    method.setAccessible(True)
    return method.invoke(owner, java_class("java.util.ArrayList")(list(arguments)).toArray())
