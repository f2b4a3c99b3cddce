"""Opens a Delta table's log, and reads its commits."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property
from posixpath import basename
from typing import Any

from pyspark.sql import DataFrame, SparkSession

from pipelines.spark.hadoop import Folder
from pipelines.spark.java import items, java_causes, private_field
from pipelines.spark.many_files import read_files
from pipelines.spark.scala import is_instance, java_class, option, sql_object, substitution
from pipelines.tables.catalog import load_table
from pipelines.tables.delta.commit import Commit

_COMMITS_MAX = 1000
# The setting from which a commit gets its `userMetadata`, unless the write has that option.
NOTE_SETTING, NOTE_OPTION = "spark.databricks.delta.commitInfo.userMetadata", "usermetadata"
CATALOG_MANAGED = "the Delta table is catalog-managed, and Rollforward only appends to such a table"
CATALOG_MANAGED_HINT = "correct its rows with SQL; `rollforward backfill --into` gives you the right ones"
_NEEDS_NAME = "DELTA_PATH_BASED_ACCESS_TO_CATALOG_MANAGED_TABLE_BLOCKED"
_CATALOG_FEATURES = {"catalogManaged", "catalogOwned-preview"}


def delta_version(session: SparkSession) -> str:
    """The version of Delta's jar."""
    java: Any = session._jvm
    return str(java.io.delta.package.VERSION())


class DeltaLog:
    """The log of the table with this `name`, or else of the one at `path`, which need not exist. `java` is Delta's own.

    A table that its catalog manages can be opened only by its name, and every transaction needs the catalog's entry.
    """

    def __init__(
        self,
        session: SparkSession,
        *,
        path: str = "",
        name: str | None = None,
        options: Mapping[str, str] | None = None,
    ) -> None:
        self.session, self._name = session, name
        self._options = options or {}
        logs, java_session = sql_object("delta.DeltaLog"), session._jsparkSession
        if name is None:
            self.catalog_entry = option()
            self.java = logs.forTable(
                java_session, Folder(session, path, options).path(""), substitution(self._options)
            )
            return
        table = _named_table(session, name)
        self.catalog_entry = table.catalogTable()
        self.java = table.deltaLog()
        if self._options and self.catalog_entry.isDefined():
            self.java = logs.forTable(java_session, self.catalog_entry.get(), substitution(self._options))

    @cached_property
    def folder(self) -> Folder:
        """The table's folder."""
        return Folder(self.session, self.java.dataPath().toString(), self._options)

    def transaction(self) -> Any:
        """A new transaction, which has read the newest version. Within `pinned_versions`, that is the newest when first asked."""
        if (pinned := _pinned.get()) is None:
            return self.java.startTransaction(self.catalog_entry, option())
        key = self.java.dataPath().toString(), frozenset(self._options.items())
        transaction = self.java.startTransaction(self.catalog_entry, option(pinned.get(key)))
        pinned.setdefault(key, transaction.snapshot())
        return transaction

    def snapshot(self) -> Any:
        """The newest version."""
        return self.transaction().snapshot()

    def rows(self) -> DataFrame:
        """The table's rows."""
        if self._name is None:
            return self.session.read.format("delta").load(self.folder.url())
        return DataFrame(self.session._jsparkSession.table(self._name), self.session)

    def is_catalog_managed(self) -> bool:
        """Whether its catalog decides which commits count."""
        if not self.catalog_entry.isDefined():
            return False
        protocol = json.loads(self.snapshot().protocol().json())["protocol"]
        return not _CATALOG_FEATURES.isdisjoint(protocol.get("writerFeatures", ()))

    def commit_file(self, version: int) -> str:
        """The name of a version's file in `folder`. A catalog may hold the newest ones under other names."""
        name = _commit_name(version)
        if self.catalog_entry.isDefined() and not self.folder.exists(name):
            paths = (each.getPath().toString() for each in items(self.snapshot().logSegment().deltas()))
            staged = (each for each in paths if basename(each).startswith(f"{version:020}."))
            return "_delta_log/" + next(staged, f"/{name}").rpartition("/_delta_log/")[2]
        return name

    def commit(self, version: int) -> Commit | None:
        """The commit of a version; None if the log no longer has it."""
        lines = self.folder.read(self.commit_file(version))
        return None if lines is None else Commit.parse(lines)

    def contents(self, versions: Sequence[int]) -> Iterator[tuple[int, bytes | None]]:
        """Each of these versions with the content of its file, if the log has that. No folder is listed."""
        contents = read_files(self.folder, [_commit_name(version) for version in versions])
        for version, lines in zip(versions, contents, strict=True):
            is_staged = lines is None and self.catalog_entry.isDefined()
            yield version, self.folder.read(self.commit_file(version)) if is_staged else lines

    def commits(self, versions: range) -> Iterator[tuple[int, Commit | None]]:
        """Each of these versions, which a snapshot has shown to exist, with its `commit`."""
        if (cache := _commit_cache.get()) is None or not versions:
            return self._parsed(versions)
        known = cache.of(self, versions[0])
        known.update(self._parsed([version for version in versions if known.get(version) is None]))
        return iter([(version, known[version]) for version in versions])

    def _parsed(self, versions: Sequence[int]) -> Iterator[tuple[int, Commit | None]]:
        return ((version, None if lines is None else Commit.parse(lines)) for version, lines in self.contents(versions))


class CommitCache:
    """The commits that one command has read. They never change, and Delta's cleanup deletes the oldest first."""

    def __init__(self) -> None:
        self._tables: dict[tuple[str, str], dict[int, Commit | None]] = {}

    @contextmanager
    def used(self) -> Iterator[None]:
        """Within the block, `DeltaLog.commits` reads each commit once."""
        with _commit_cache.set(self):
            yield

    def of(self, log: DeltaLog, first: int) -> dict[int, Commit | None]:
        """What it has of a table, for a range that begins with the version `first`."""
        known = self._tables.setdefault((log.folder.url(), log.java.unsafeVolatileSnapshot().metadata().id()), {})
        if first in known and not log.folder.exists(log.commit_file(first)):
            known.clear()
        return known


_commit_cache: ContextVar[CommitCache | None] = ContextVar("commit_cache", default=None)
_pinned: ContextVar[dict[object, Any] | None] = ContextVar("pinned_versions", default=None)


@contextmanager
def pinned_versions() -> Iterator[None]:
    """For one check, which commits nothing. Each look for a newer version lists the log, and may take a Spark job."""
    with _pinned.set({}):
        yield


def _commit_name(version: int) -> str:
    return f"_delta_log/{version:020}.json"


def metadata_of(snapshot: Any) -> dict[str, Any]:
    """A snapshot's `metaData` action."""
    return dict(json.loads(snapshot.metadata().json())["metaData"])


def features_of(snapshot: Any) -> set[str]:
    """The features that a snapshot's protocol supports, also through its version numbers."""
    return {each.name() for each in items(snapshot.protocol().implicitlyAndExplicitlySupportedFeatures())}


def _tables() -> Any:
    return java_class("io.delta.tables.DeltaTable")


def _named_table(session: SparkSession, name: str) -> Any:
    """Delta's `DeltaTableV2` for a name, from the catalog in which Spark finds it."""
    table = load_table(session, name)
    if is_instance(table, "delta.catalog.DeltaTableV2"):
        return table
    # The session's catalog is not Delta's. `forName` looks there, whichever catalog is the current one.
    return private_field(_tables().forName(session._jsparkSession, name), "table")


def existing_log(session: SparkSession, *, path: str = "", name: str | None = None) -> DeltaLog | None:
    """The log of the table with this name, or else at this path; None if there is no such table yet."""
    exists = _tables().isDeltaTable(session._jsparkSession, path) if name is None else session.catalog.tableExists(name)
    return DeltaLog(session, path=path, name=name) if exists else None


def needs_name(error: Exception) -> bool:
    """Whether Delta has refused to open a catalog-managed table by its path."""
    refusals = (cause for cause in java_causes(error) if is_instance(cause, "delta.DeltaIllegalStateException"))
    return any(refusal.getErrorClass() == _NEEDS_NAME for refusal in refusals)


def is_conflict(error: Exception) -> bool:
    """Whether a commit has failed because of another one since its transaction began."""
    return any(each in str(error) for each in ("DELTA_CONCURRENT", "DELTA_METADATA_CHANGED", "DELTA_PROTOCOL_CHANGED"))


def committed_version(log: DeltaLog | None, application: str) -> int:
    """The last `txnVersion` that the writer `application` (a `txnAppId`) committed to a Delta table; -1 if none.

    A streaming query uses its batch id as `txnVersion` and its query id as `txnAppId`.
    """
    return -1 if log is None else int(log.transaction().txnVersion(application))


def deletion_vector_url(log: DeltaLog, storage_type: str, place: str) -> str:
    """The file of a deletion vector that is not inline, from its `storageType` and `pathOrInlineDv` in the log."""
    vector = {"storageType": storage_type, "pathOrInlineDv": place}
    line = json.dumps({"remove": {"path": "any", "deletionVector": vector}})
    action = sql_object("delta.actions.Action").fromJson(line)
    return str(action.deletionVector().absolutePath(log.java.dataPath()).toString())


def commits_since(log: DeltaLog, application: str) -> list[Commit]:
    """The Delta commits from the last one with this `txnAppId` onwards, oldest first.

    If that is too far back, only the newest.
    """
    newest, commits = int(log.transaction().readVersion()), []
    for version in range(newest, max(-1, newest - _COMMITS_MAX), -1):
        if (commit := log.commit(version)) is None:
            break
        commits.append(commit)
        if application in commits[-1].applications:
            break
    return commits[::-1]


def are_rows_unchanged(commits: list[Commit], application: str) -> bool:
    """Whether a Delta log shows that no row of the last commit by `application` (a `txnAppId`) was changed or deleted.

    The rows are followed through compactions. A change that uses deletion vectors also removes the file in the log.
    """
    if not commits or application not in commits[0].applications:
        return False
    files = commits[0].added
    for commit in commits[1:]:
        if commit.removed & files:
            if commit.changes_rows:
                return False
            files = (files - commit.removed) | commit.added
    return True
