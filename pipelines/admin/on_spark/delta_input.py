"""Checks that a stream can read a Delta table again from an earlier offset."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote, urlparse

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from pipelines.admin.on_spark.points import READ_AGAIN_HINT, DeltaSource
from pipelines.delivery.base import without_secrets
from pipelines.delivery.delta_log import delta_table
from pipelines.delivery.hadoop import Folder, glob_escaped, in_parallel
from pipelines.spark.java import called
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms

_ACTIONS = (
    "add STRUCT<path: STRING, dataChange: BOOLEAN>, remove STRUCT<path: STRING, dataChange: BOOLEAN>, "
    "cdc STRUCT<path: STRING>, metaData STRUCT<schemaString: STRING>"
)
_CHANGE_FEED = frozenset({"readchangefeed", "readchangedata"})
_PASSES_CHANGES = _CHANGE_FEED | {"skipchangecommits", "ignorechanges", "ignorefiledeletion"}
# The time that a replay has to get ahead of Delta's cleanup of the log.
_EXPIRY_MARGIN_MS = 3_600_000


@dataclass
class _Commit:
    """The files of one table version. `added` and `removed` change rows; `unlisted` also has compacted ones."""

    added: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    unlisted: set[str] = field(default_factory=set)
    changes: set[str] = field(default_factory=set)
    schema: str = ""

    def read_files(self, flags: Collection[str]) -> set[str]:
        """The files that a stream with these options reads."""
        if not _CHANGE_FEED.isdisjoint(flags):
            return self.changes or self.added | self.removed
        return set() if self.removed and "skipchangecommits" in flags else self.added

    def stops_stream(self, flags: Collection[str]) -> bool:
        """Whether a stream with these options fails here."""
        is_ignored = "ignoredeletes" in flags and not self.added
        return bool(self.removed) and _PASSES_CHANGES.isdisjoint(flags) and not is_ignored


def require_delta_input(
    session: SparkSession,
    sources: Sequence[DeltaSource],
    start: Mapping[str, Any],
    end: Mapping[str, Any],
    *,
    removes_rows: bool,
) -> None:
    """Raise `InvalidInput` unless one of the `sources` still has all between these two offsets of Delta's.

    With `removes_rows`, its log must not be about to expire either.
    """
    is_found = False
    for source in sources:
        table = delta_table(session, path=source.path)
        if table is not None and _snapshot(table).metadata().id() == start["reservoirId"]:
            is_found = True
            _require_versions(session, source, table, start, end, removes_rows=removes_rows)
    if not is_found:
        tables = ", ".join(without_secrets(source.path) for source in sources)
        raise InvalidInput("a source table was deleted or replaced", tables=tables, hint=READ_AGAIN_HINT)


def _require_versions(
    session: SparkSession,
    source: DeltaSource,
    table: Any,
    start: Mapping[str, Any],
    end: Mapping[str, Any],
    *,
    removes_rows: bool,
) -> None:
    # An offset names the first version that is not wholly read.
    first, log, now = start["reservoirVersion"], table.deltaLog(), _snapshot(table)
    if first > now.version():
        return
    folder = Folder(session, source.path)
    commits = _read_commits(session, folder, first, now.version())
    if first < log.history().getEarliestRecreatableCommit() or len(commits) <= now.version() - first:
        raise _refusal(source, f"its log no longer goes back to version {first}")
    if removes_rows and log.enableExpiredLogCleanup(now.metadata()):
        _, written_ms = folder.size_and_time(f"_delta_log/{first:020}.json") or (0, 0)
        if now_ms() + _EXPIRY_MARGIN_MS > written_ms + log.deltaRetentionMillis(now.metadata()):
            hint = "raise its delta.logRetentionDuration, or choose a later time"
            raise _refusal(source, f"version {first} is about to expire from its log", hint)
    schemas = {each.schema for each in commits.values() if each.schema}
    if schemas:
        schemas.add(called(log, "getSnapshotAt", first).metadata().schemaString())
    if not all(_is_readable_as(json.loads(each), json.loads(now.metadata().schemaString())) for each in schemas):
        raise _refusal(source, f"a column was dropped, renamed or given another type after version {first}")
    if start["isStartingVersion"]:
        # The stream is within the table's content at that version, so it does not read that commit.
        del commits[first]
    for version, commit in sorted(commits.items()):
        was_read = version < end["reservoirVersion"] or (version == end["reservoirVersion"] and end["index"] >= 0)
        if was_read and commit.stops_stream(source.flags):
            raise _refusal(source, f"version {version} changed or deleted rows, which would stop the deployed query")
    paths = _files_at_risk(commits.values(), source.flags, is_initial=start["isStartingVersion"])
    if not all(in_parallel(lambda path: _exists(session, folder, path), paths)):
        raise _refusal(source, "files that were read after the point have been deleted, probably by VACUUM")


def _snapshot(table: Any) -> Any:
    return table.deltaLog().startTransaction().snapshot()


def _read_commits(session: SparkSession, table: Folder, first: int, last: int) -> dict[int, _Commit]:
    """The commits in this range that the log still has. Spark reads them, since a week can have very many."""
    pattern = f"{glob_escaped(table.url('_delta_log'))}/{'[0-9]' * 20}.json"
    name = F.col("_metadata.file_name")
    actions = session.read.schema(_ACTIONS).json(pattern, mode="FAILFAST")
    actions = actions.where(name.between(f"{first:020}.json", f"{last:020}.json")).select(name, "*")
    commits: dict[int, _Commit] = {}
    for file_name, add, remove, change, metadata in actions.toLocalIterator():
        commit = commits.setdefault(int(file_name.removesuffix(".json")), _Commit())
        if add and add.dataChange:
            commit.added.add(add.path)
        if remove:
            commit.unlisted.add(remove.path)
        if remove and remove.dataChange:
            commit.removed.add(remove.path)
        if change:
            commit.changes.add(change.path)
        if metadata:
            commit.schema = metadata.schemaString
    return commits


def _files_at_risk(commits: Collection[_Commit], flags: Collection[str], *, is_initial: bool) -> set[str]:
    """The files that a replay may read and that are no longer part of the table, so that VACUUM may have deleted them."""
    unlisted = {path for commit in commits for path in commit.unlisted}
    changes = {path for commit in commits for path in commit.changes}
    needed = {path for commit in commits for path in commit.read_files(flags)}
    return (needed & changes) | (unlisted if is_initial else needed & unlisted)


def _exists(session: SparkSession, table: Folder, path: str) -> bool:
    # A shallow clone lists its files by their URLs.
    if urlparse(path).scheme:
        return Folder(session, table.decoded(path)).exists("")
    return table.exists(unquote(path))


def _is_readable_as(old: Any, new: Any) -> bool:
    """Whether the type `new`, as JSON, differs from `old` at most by added fields."""
    if isinstance(old, str) or isinstance(new, str) or old["type"] != new["type"]:
        return bool(old == new)
    if old["type"] == "struct":
        types = {each["name"]: each["type"] for each in new["fields"]}
        return all(_is_readable_as(each["type"], types.get(each["name"], "")) for each in old["fields"])
    return all(_is_readable_as(old[part], new[part]) for part in ("elementType", "keyType", "valueType") if part in old)


def _refusal(source: DeltaSource, reason: str, hint: str = "choose a later time") -> InvalidInput:
    table = without_secrets(source.path)
    return InvalidInput("the source table cannot be read again from this point", table=table, reason=reason, hint=hint)
