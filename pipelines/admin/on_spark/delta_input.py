"""Checks that a stream can read a Delta table again from an earlier offset."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import unquote, urlparse

from pyspark.sql import Row, SparkSession
from pyspark.sql import functions as F

from pipelines.admin.on_spark.points import READ_AGAIN_HINT, DeltaSource
from pipelines.admin.replay_start import MARGIN_MS, ReplayStart
from pipelines.delivery.base import without_secrets
from pipelines.delivery.delta_log import deletion_vector_url, delta_table
from pipelines.delivery.hadoop import Folder, glob_escaped, in_parallel
from pipelines.spark.java import called
from statestore.errors import InvalidInput

_FILE = "STRUCT<path: STRING, dataChange: BOOLEAN, deletionVector: STRUCT<storageType: STRING, pathOrInlineDv: STRING>>"
_ACTIONS = f"add {_FILE}, remove {_FILE}, cdc STRUCT<path: STRING>, metaData STRUCT<schemaString: STRING>"
_INLINE = "i"
_CHANGE_FEED = frozenset({"readchangefeed", "readchangedata"})
_PASSES_CHANGES = _CHANGE_FEED | {"skipchangecommits", "ignorechanges", "ignorefiledeletion"}


class _Vector(NamedTuple):
    """The file of a deletion vector, as the log names it."""

    storage_type: str
    place: str


# A data file is named by its path.
_File = str | _Vector


@dataclass
class _Commit:
    """The files of one table version. `added` and `removed` change rows; `unlisted` also has compacted ones.

    They include deletion vectors: the change feed finds deleted rows by comparing a file's new one with its old one.
    """

    added: set[_File] = field(default_factory=set)
    removed: set[_File] = field(default_factory=set)
    unlisted: set[_File] = field(default_factory=set)
    changes: set[_File] = field(default_factory=set)
    schema: str = ""

    def read_files(self, flags: Collection[str]) -> set[_File]:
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
    replay: ReplayStart | None,
) -> list[int]:
    """Raise `InvalidInput` unless one of the `sources` still has all between these two offsets of Delta's.

    If the rewind removes rows, the log must also last until their `replay`. The result then has the latest start for
    which it does, unless it never expires.
    """
    is_found, latest_ms = False, []
    for source in sources:
        table = delta_table(session, path=source.path)
        if table is not None and _snapshot(table).metadata().id() == start["reservoirId"]:
            is_found = True
            _require_versions(session, source, table, start, end)
            if replay is not None and (at_ms := _latest_start_ms(session, source, table, start, replay)) is not None:
                latest_ms.append(at_ms)
    if not is_found:
        tables = ", ".join(without_secrets(source.path) for source in sources)
        raise InvalidInput("a source table was deleted or replaced", tables=tables, hint=READ_AGAIN_HINT)
    return latest_ms


def _latest_start_ms(
    session: SparkSession, source: DeltaSource, table: Any, start: Mapping[str, Any], replay: ReplayStart
) -> int | None:
    """By when a replay has to start to stay ahead of Delta's cleanup of the log. Raises if this one would not."""
    first, log, now = start["reservoirVersion"], table.deltaLog(), _snapshot(table)
    if first > now.version() or not log.enableExpiredLogCleanup(now.metadata()):
        return None
    _, written_ms = Folder(session, source.path).size_and_time(f"_delta_log/{first:020}.json") or (0, 0)
    latest_ms = int(written_ms + log.deltaRetentionMillis(now.metadata()) - MARGIN_MS)
    if replay.at_ms > latest_ms:
        hint = replay.explained("raise its delta.logRetentionDuration, or choose a later time")
        raise _refusal(source, f"version {first} is about to expire from its log", hint)
    return latest_ms


def _require_versions(
    session: SparkSession, source: DeltaSource, table: Any, start: Mapping[str, Any], end: Mapping[str, Any]
) -> None:
    # An offset names the first version that is not wholly read.
    first, log, now = start["reservoirVersion"], table.deltaLog(), _snapshot(table)
    if first > now.version():
        return
    folder = Folder(session, source.path)
    commits = _read_commits(session, folder, first, now.version())
    if first < log.history().getEarliestRecreatableCommit() or len(commits) <= now.version() - first:
        raise _refusal(source, f"its log no longer goes back to version {first}")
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
    if not all(in_parallel(lambda path: _exists(session, table, folder, path), paths)):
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
            commit.added |= _files_of(add)
        if remove:
            commit.unlisted |= _files_of(remove)
        if remove and remove.dataChange:
            commit.removed |= _files_of(remove)
        if change:
            commit.changes.add(change.path)
        if metadata:
            commit.schema = metadata.schemaString
    return commits


def _files_of(action: Row) -> set[_File]:
    if (vector := action.deletionVector) is None or vector.storageType == _INLINE:
        return {action.path}
    return {action.path, _Vector(vector.storageType, vector.pathOrInlineDv)}


def _files_at_risk(commits: Collection[_Commit], flags: Collection[str], *, is_initial: bool) -> set[_File]:
    """The files that a replay may read and that are no longer part of the table, so that VACUUM may have deleted them."""
    unlisted = {path for commit in commits for path in commit.unlisted}
    changes = {path for commit in commits for path in commit.changes}
    needed = {path for commit in commits for path in commit.read_files(flags)}
    return (needed & changes) | (unlisted if is_initial else needed & unlisted)


def _exists(session: SparkSession, table: Any, folder: Folder, file: _File) -> bool:
    if isinstance(file, _Vector):
        return Folder(session, deletion_vector_url(session, table, *file)).exists("")
    # A shallow clone lists its files by their URLs.
    if urlparse(file).scheme:
        return Folder(session, folder.decoded(file)).exists("")
    return folder.exists(unquote(file))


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
