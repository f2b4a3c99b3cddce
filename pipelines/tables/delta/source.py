"""Reads from a Delta table's log whether a replay would get the same rows from it."""

from bisect import bisect_left
from collections.abc import Callable, Collection
from urllib.parse import unquote, urlparse

from pipelines.spark.hadoop import Folder, in_parallel
from pipelines.spark.java import called
from pipelines.tables.delta.commit import Commit, File, StreamedFiles, Vector
from pipelines.tables.delta.definition import Definition
from pipelines.tables.delta.log import DeltaLog, deletion_vector_url, metadata_of
from pipelines.tables.delta.offsets import TableOffset
from pipelines.tables.delta.undone import gaps_from

# With this setting, a stream stops at a widened type.
_TRACKS_WIDENING = "spark.databricks.delta.typeWidening.enableStreamingSchemaTracking"
_STAGED = "_delta_log/_staged_commits"
_CHANGE_FEED = frozenset({"readchangefeed", "readchangedata"})
_PASSES_CHANGES = _CHANGE_FEED | {"skipchangecommits", "ignorechanges", "ignorefiledeletion"}


def commit_time_ms(table: Folder, version: int) -> int | None:
    """When a version was written; None if it has not been. A catalog's newest commits are only staged in the log."""
    prefix = f"{version:020}."
    status = table.size_and_time(f"_delta_log/{prefix}json")
    if status is None and (staged := [name for name in table.names(_STAGED) if name.startswith(prefix)]):
        status = table.size_and_time(f"{_STAGED}/{staged[0]}")
    return None if status is None else status[1]


def first_version_since(log: DeltaLog, at_ms: int) -> int:
    """The first version that was written at this time or later. It may be the next one."""
    now = log.snapshot()
    versions, definition = range(now.version() + 1), Definition.parse(metadata_of(now))
    if definition.is_set("delta.enableInCommitTimestamps"):
        # From this version on, Delta goes by the time in the commit, which a copy of the table does not change.
        first = int(definition.properties.get("delta.inCommitTimestampEnablementVersion", 0))
        if at_ms >= int(definition.properties.get("delta.inCommitTimestampEnablementTimestamp", 0)):
            return bisect_left(versions, at_ms, lo=first, key=lambda version: _in_commit_time_ms(log, version))
        versions = range(first)
    return bisect_left(versions, at_ms, key=lambda version: commit_time_ms(log.folder, version) or 0)


def _in_commit_time_ms(log: DeltaLog, version: int) -> int:
    commit = log.commit(version)
    return 0 if commit is None else commit.time_ms or 0


def log_expiry_ms(log: DeltaLog, version: int) -> int | None:
    """From when Delta's cleanup may delete this version from the log; None if it never does, or has no such version."""
    now = log.snapshot()
    if version > now.version() or not log.java.enableExpiredLogCleanup(now.metadata()):
        return None
    _, written_ms = log.folder.size_and_time(log.commit_file(version)) or (0, 0)
    return int(written_ms + log.java.deltaRetentionMillis(now.metadata()))


def has_changed_rows(log: DeltaLog, since_ms: int) -> bool:
    """Whether the table's rows may have changed since this time."""
    return has_commit_since(log, since_ms, lambda commit: commit.changes_rows)


def has_commit_since(log: DeltaLog, since_ms: int, is_wanted: Callable[[Commit], bool]) -> bool:
    """Whether the table may have had such a commit since this time, or was created since."""
    for version in range(log.transaction().readVersion(), -1, -1):
        if (status := log.folder.size_and_time(log.commit_file(version))) is None:
            return True
        # Some stores round a file's time down to the second.
        written_ms = status[1] + (0 if status[1] % 1000 else 999)
        if written_ms < since_ms:
            return False
        if (commit := log.commit(version)) is None or is_wanted(commit):
            return True
    return True


def why_unreadable(
    log: DeltaLog, flags: Collection[str], start: TableOffset, end: TableOffset | None, kept: int | None = None
) -> str:
    """Why a stream with these options cannot read all between these two offsets again; empty if it can.

    end: None if the query may have read all of the table.
    kept: the same rewind undoes the table's later versions, with their definitions.
    """
    first, now = start.version, log.snapshot()
    if first > now.version():
        return ""
    commits = {version: each for version, each in log.commits(range(first, now.version() + 1)) if each is not None}
    if first < log.java.history().getEarliestRecreatableCommit() or len(commits) <= now.version() - first:
        return f"its log no longer goes back to version {first}"
    definitions = {version: Definition.parse(each.metadata) for version, each in commits.items() if each.metadata}
    if definitions and first not in definitions:
        definitions[first] = Definition.parse(metadata_of(called(log.java, "getSnapshotAt", first)))
    for gap in (each for each in gaps_from(log, first) if not each.is_passed(start)):
        if gap.is_entered(start):
            return "the query had read rows by then that a rewind of the table has undone"
        commits = {version: commit for version, commit in commits.items() if not gap.kept < version <= gap.last}
        # The stream continues with the definition that the gap's last version has left.
        passed = sorted(version for version in definitions if gap.kept < version <= gap.last)
        definitions = {version: each for version, each in definitions.items() if version not in passed[:-1]}
    met = [each for version, each in sorted(definitions.items()) if kept is None or version <= kept]
    allows_widening = (log.session.conf.get(_TRACKS_WIDENING) or "").lower() != "true" if met[1:] else False
    for definition in met[:-1]:
        if reason := definition.why_unreadable_as(met[-1], allows_widening=allows_widening):
            return f"after version {first}, {reason}"
    if start.is_content:
        # The stream is within the table's content at that version, so it does not read that commit.
        del commits[first]
    for version, commit in sorted(commits.items()):
        was_read = end is None or version < end.version or (version == end.version and end.index >= 0)
        if was_read and _stops_stream(commit.streamed, flags):
            return f"version {version} changed or deleted rows, which would stop the deployed query"
    paths = _files_at_risk([each.streamed for each in commits.values()], flags, is_initial=start.is_content)
    if not all(in_parallel(lambda path: _exists(log, path), paths)):
        return "files that were read after the point have been deleted, probably by VACUUM"
    return ""


def _read_files(commit: StreamedFiles, flags: Collection[str]) -> frozenset[File]:
    """The files that a stream with these options reads."""
    if not _CHANGE_FEED.isdisjoint(flags):
        return commit.changes or commit.added | commit.removed
    return frozenset() if commit.removed and "skipchangecommits" in flags else commit.added


def _stops_stream(commit: StreamedFiles, flags: Collection[str]) -> bool:
    """Whether a stream with these options fails here."""
    is_ignored = "ignoredeletes" in flags and not commit.added
    return bool(commit.removed) and _PASSES_CHANGES.isdisjoint(flags) and not is_ignored


def _files_at_risk(commits: Collection[StreamedFiles], flags: Collection[str], *, is_initial: bool) -> set[File]:
    """The files that a replay may read and that are no longer part of the table, so that VACUUM may have deleted them."""
    unlisted = {path for commit in commits for path in commit.unlisted}
    changes = {path for commit in commits for path in commit.changes}
    needed = {path for commit in commits for path in _read_files(commit, flags)}
    return (needed & changes) | (unlisted if is_initial else needed & unlisted)


def _exists(log: DeltaLog, file: File) -> bool:
    session, folder = log.session, log.folder
    if isinstance(file, Vector):
        return Folder(session, deletion_vector_url(log, *file)).exists("")
    # A shallow clone lists its files by their URLs.
    if urlparse(file).scheme:
        return Folder(session, folder.decoded(file)).exists("")
    return folder.exists(unquote(file))
