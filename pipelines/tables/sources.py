"""A table as the source or the static side of a streaming query, for the formats that `has_versions`.

An index is the JVM's `FileIndex` in a plan.
"""

import json
import math
import re
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from pipelines.config.masking import without_secrets
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.hadoop import Folder
from pipelines.tables.delta import source as delta
from pipelines.tables.delta.file_changes import rows_of
from pipelines.tables.delta.log import CommitCache as CommitCache
from pipelines.tables.delta.log import DeltaLog, existing_log
from pipelines.tables.delta.log import needs_name as needs_name
from pipelines.tables.delta.log import pinned_versions as pinned_versions
from pipelines.tables.delta.offsets import Gap as Gap
from pipelines.tables.delta.offsets import TableOffset as TableOffset
from pipelines.tables.delta.undone import gaps_from, undone_by_restore
from pipelines.tables.formats import CommitLog, format_named
from statestore.errors import InvalidInput

_DESCRIPTION = re.compile(r"DeltaSource\[(.+)\]")
_VERSION, _TIMESTAMP = "startingversion", "startingtimestamp"
FILE_SYSTEM_OPTIONS = ("fs.", "dfs.")
# The options that limit a batch, and the value for the first that lifts the limit.
BATCH_LIMITS, NO_LIMIT = ("maxFilesPerTrigger", "maxBytesPerTrigger"), str(2**31 - 1)


class SourceTable:
    """The table at `path`, from which a query streams. `flags` are the names of its options that are true, in lower case."""

    def __init__(self, session: SparkSession, path: str, flags: Collection[str]) -> None:
        """Raises `InvalidInput` if its folder does not tell which commits count."""
        try:
            self._log = existing_log(session, path=path)
            self._id = None if self._log is None else self._log.snapshot().metadata().id()
        except CALL_ERRORS as error:
            if not needs_name(error):
                raise
            reason = "a source table is catalog-managed, so Rollforward cannot check that it can be read again"
            raise InvalidInput(reason, table=without_secrets(path)) from error
        self._flags = flags

    def has(self, offset: TableOffset) -> bool:
        """Whether the offset is of this table, and not of another, or of one that was here before."""
        return bool(self._id == offset.table_id)

    def why_unreadable(self, start: TableOffset, end: TableOffset | None, kept: Mapping[str, int]) -> str:
        """Why the query cannot read all between these two offsets again; empty if it can.

        end: None if the query may have read all of the table.
        kept: by table id, the version after which the same rewind undoes all others.
        """
        assert self._log is not None
        return delta.why_unreadable(self._log, self._flags, start, end, kept.get(start.table_id))

    def expiry_ms(self, offset: TableOffset) -> int | None:
        """From when the table may delete the log that follows the offset; None if it never does."""
        assert self._log is not None
        return delta.log_expiry_ms(self._log, offset.version)


class TableStream:
    """A query's source with these options, whose names are in lower case. Its table need not exist."""

    def __init__(self, session: SparkSession, options: Mapping[str, str]) -> None:
        self._session, self._options = session, options
        self.path = options["path"]

    @cached_property
    def log(self) -> DeltaLog:
        """That of its table."""
        own = {name: value for name, value in self._options.items() if name.startswith(FILE_SYSTEM_OPTIONS)}
        return DeltaLog(self._session, path=self.path, options=own)

    def start(self, first_end: TableOffset) -> TableOffset | None:
        """Where the query began, given the end of its first batch; None if its options do not say."""
        given = self._options.get(_VERSION, "").strip()
        if given.isdecimal():
            return TableOffset(first_end.table_id, int(given))
        if given or _TIMESTAMP in self._options:
            return None
        # Delta itself derives the version of the initial content in this way.
        return TableOffset.before_content(first_end.table_id, first_end.version - (not first_end.is_content))

    def gaps_ahead(self, offset: TableOffset | None) -> list[Gap]:
        """The undone versions that the query has not passed, oldest first. Before its first batch, `offset` is None."""
        if offset is not None:
            return [gap for gap in gaps_from(self.log, offset.version) if not gap.is_passed(offset)]
        first = self._starting_version()
        return [] if first is None else gaps_from(self.log, first)

    def has(self, offset: TableOffset) -> bool:
        """Whether the offset is of this table, and not of another, or of one that was here before."""
        return offset.table_id == self.table_id()

    def table_id(self) -> str:
        """The id by which offsets name the table."""
        return str(self.log.snapshot().metadata().id())

    def newest_version(self) -> int:
        """That of its table."""
        return int(self.log.snapshot().version())

    def records(self, start: TableOffset, end: TableOffset) -> int:
        """The rows that the commits between two offsets have added, according to the log, or all if it starts with those."""
        if start.is_content:
            return self.log.rows().count()
        commits = self.log.contents(range(start.version, end.version))
        actions = (json.loads(line) for _, lines in commits for line in (lines or b"").splitlines() if line.strip())
        return sum(rows_of(each["add"]) or 0 for each in actions if each.get("add", {}).get("dataChange"))

    def read_until_ms(self, offset: TableOffset) -> int:
        """When the newest version that the query has read was written; 0 if that is not known."""
        return delta.commit_time_ms(self.log.folder, offset.last_read) or 0

    def _starting_version(self) -> int | None:
        if (given := self._options.get(_VERSION, "").strip()).isdecimal():
            return int(given)
        if _TIMESTAMP not in self._options:
            return None
        time = F.unix_millis(F.lit(self._options[_TIMESTAMP]).try_cast("timestamp"))
        (at_ms,) = self._session.range(1).select(time).collect()[0]
        return None if at_ms is None else delta.first_version_since(self.log, at_ms)


def undone_after(session: SparkSession, path: str, marked: int) -> tuple[str, int, bool] | None:
    """A table's id, followed by the result of `undone_by_restore`; None if no rows have changed since the marked version."""
    log = DeltaLog(session, path=path)
    undone = undone_by_restore(log, marked)
    return None if undone is None else (str(log.snapshot().metadata().id()), *undone)


def starts_at_end(format_name: str, options: Mapping[str, str]) -> bool:
    """Whether a stream without a checkpoint leaves out the rows that are there. One of an unknown format may."""
    found = format_named(format_name)
    if found.has_versions:
        return options.get(_VERSION, "").strip().lower() == "latest"
    return found.log is CommitLog.NONE


def unread_since(session: SparkSession, progress: Mapping[str, Any]) -> float | None:
    """The Unix time of the oldest commit that a source has not read, given its part of Spark's progress report.

    Infinite if there is none, or if it has no versions. None while it reads the rows that the table had at first.
    """
    found = _DESCRIPTION.fullmatch(progress["description"])
    if found is None or (end := TableOffset.from_json(progress["endOffset"] or {})) is None:
        return math.inf
    if end.is_content:
        return None
    written_ms = delta.commit_time_ms(Folder(session, found[1]), end.version)
    return math.inf if written_ms is None else written_ms / 1000


def has_versions(index: Any) -> bool:
    """Whether a static side's files are those of a table with versions."""
    # Delta's classes are in the script's own class loader.
    return bool(index.getClass().getSimpleName() == "TahoeLogFileIndex")


def is_fixed_version(index: Any) -> bool:
    """Whether a static side is one version of such a table."""
    return has_versions(index) and bool(index.isTimeTravelQuery())


def joined_table_id(index: Any) -> str:
    """The id of a static side that `has_versions`."""
    return str(index.metadata().id())


def has_changed_rows(session: SparkSession, index: Any, since_ms: int) -> bool:
    """Whether the rows of a static side that `has_versions` may have changed since this time."""
    entry = index.catalogTableOpt()
    name = entry.get().identifier().quotedString() if entry.isDefined() else None
    log = existing_log(session, name=name) if name else None
    # An entry need not name its catalog, so its name may find another table.
    if log is None or log.java.dataPath() != index.deltaLog().dataPath():
        log = DeltaLog(session, path=index.path().toString())
    return delta.has_changed_rows(log, since_ms)
