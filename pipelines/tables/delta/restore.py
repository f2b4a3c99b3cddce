"""Restores a Delta table: one commit gives it the data files of the marked version again.

Delta's RESTORE command would also bring back that version's schema and properties, and could not be tied to the version
that was checked for other writers. This commit leaves both as they are, and fails if anyone changes rows after the check.
On S3 that takes a log store with conditional writes; see `warnings`.

A `txnVersion` that Rollforward or Spark has set stays too, because batch ids go on rising. One that a function has set
may come from its rows, and would make Delta skip the replay. The commit takes that back to its value at the mark.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.hadoop import Folder, in_parallel
from pipelines.spark.java import called
from pipelines.spark.scala import option, seq, sql_class, sql_object
from pipelines.tables.base import OTHER_IDENTITIES, OWN_STAMPS, Mark, not_restorable
from pipelines.tables.delta.log import CATALOG_MANAGED, CATALOG_MANAGED_HINT, NOTE_SETTING, Commit, DeltaLog
from pipelines.tables.owner import Owner, is_function_application, stamps_of
from statestore.errors import InvalidInput
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

# The only field in the mark of such a table.
_IS_CATALOG_MANAGED = "is_catalog_managed"
_SINGLE_DRIVER_STORE = "S3SingleDriverLogStore"
_UNGUARDED = (
    "with this version of Delta, two processes that commit to a table on S3 can overwrite each other's commit; "
    "let nothing else write the table during the rewind, not even OPTIMIZE (docs/reference/sinks.md#delta-on-s3)"
)
_CHANGE_FEED = (
    "the table's change feed gets the removed rows as deletions; after an OPTIMIZE, it also gets rows that stay, "
    "as deletions and insertions in one version"
)
_UNNAMED = "a commit names only its pipeline, which has a function that is not rewound"
_UNNAMED_HINT = "rewind all its functions; a write names its query if it is made through the batch's `sparkSession`"
_NOTHING = "no rows had to be removed"
_LOG_CLEANED = "Delta has deleted that part of its log (delta.logRetentionDuration)"


class DeltaRestore:
    """The `Restorable` for the Delta table in `folder`, which need not exist yet. `name` is the one in its catalog."""

    def __init__(self, session: SparkSession, folder: Folder, name: str | None = None) -> None:
        self._session = session
        self._folder = folder
        self._name = name

    @cached_property
    def _log(self) -> DeltaLog:
        return DeltaLog(self._session, path=self._folder.url(), name=self._name, options=self._folder.options)

    def mark(self, identity: str, batch: int | None) -> dict[str, Any]:
        if self._log.is_catalog_managed():
            return {_IS_CATALOG_MANAGED: True}
        transaction = self._log.transaction()
        version = int(transaction.readVersion())
        if batch is not None and version >= 0:
            # `txnVersion` takes several Spark jobs, and the newest commit is usually the query's.
            written = self._commit(version).batches.get(identity)
            if (transaction.txnVersion(identity) if written is None else written) > batch:
                version = self._version_before_later_batches(identity, batch, version)
        return {"table": transaction.metadata().id() if version >= 0 else "", "version": version}

    def _version_before_later_batches(self, identity: str, batch: int, newest: int) -> int:
        before = newest
        for version in range(newest, -1, -1):
            if (written := self._commit(version).batches.get(identity)) is None:
                continue
            if written > batch:
                before = version - 1
            if written <= batch + 1:
                break
        return before

    def collect(self, retention_s: float) -> None:
        """That is left to Delta's VACUUM."""

    def check(self, mark: Mark, owner: str, checkpoint: str | None) -> str:
        self._require_own_log(mark)
        now = self._log.snapshot()
        commits = self._commits_since(mark, now)
        self._require_own(commits, mark, owner)
        self._require_removable(now)
        self._files_to_add_back(mark, commits, now)
        return (
            "rows written after the point are removed by one commit, which keeps today's schema and properties; "
            "until VACUUM, the version before that commit still has them (VERSION AS OF)"
        )

    def require_only_writer(self, mark: Mark, owner: str) -> None:
        """The part of `check` that is about other writers. It runs no Spark job."""
        self._require_own_log(mark)
        self._require_own(self._commits_since(mark, self._log.snapshot()), mark, owner)

    def _require_own(self, commits: Mapping[int, Commit], mark: Mark, owner: str) -> None:
        for version, commit in commits.items():
            if not _is_foreign(commit, mark, owner):
                continue
            if OWN_STAMPS in mark and commit.note == stamps_of(owner)[1]:
                raise not_restorable(self._folder.url(), _UNNAMED, _UNNAMED_HINT, version=version)
            raise self._other_writer(version, commit)

    def warnings(self) -> list[str]:
        store = self._log.java.store()
        if store.getClass().getSimpleName() == "DelegatingLogStore":
            store = store.getDelegate(self._log.java.logPath())
        if store.getClass().getSimpleName() == "LogStoreAdaptor":
            store = store.logStoreImpl()
        found = [_UNGUARDED] if store.getClass().getSimpleName() == _SINGLE_DRIVER_STORE else []
        return [*found, _CHANGE_FEED] if _is_set(self._log.snapshot(), "delta.enableChangeDataFeed") else found

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        self._require_own_log(mark)
        commits = self._commits_since(mark, self._log.snapshot())
        return any(commit.changes_rows for commit in commits.values())

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        self._require_own_log(mark)
        note = Owner(owner).rewind_note(rewind_id)
        transaction = self._log.transaction()
        transaction.readWholeTable()
        now = transaction.snapshot()
        commits = self._commits_since(mark, now)
        version = next((number for number, commit in commits.items() if commit.note == note), None)
        if version is None:
            changes = [commit for commit in commits.values() if commit.changes_rows or commit.restored is not None]
            actions = self._lowered_versions(mark, commits)
            if changes:
                self._require_removable(now)
                actions += self._actions(mark, commits, now, spared=self._foreign_appends(mark, owner, commits))
            # Even a commit without actions tells the table's readers which versions to pass over.
            if not actions and (not changes or changes[-1].restored == mark["version"]):
                return _NOTHING
            operation = sql_class("delta.DeltaOperations$Restore")(option(mark["version"]), option())
            reach("sink.before-restore")
            with self._with_note(note):
                version = transaction.commit(seq(actions), operation)
            reach("sink.restored")
        return f"until VACUUM, the removed rows can be read with VERSION AS OF {version - 1}"

    def _require_own_log(self, mark: Mark) -> None:
        if mark.get(_IS_CATALOG_MANAGED) or self._log.is_catalog_managed():
            raise not_restorable(self._name or self._folder.url(), CATALOG_MANAGED, CATALOG_MANAGED_HINT)

    def _commit(self, version: int) -> Commit:
        if (commit := self._log.commit(version)) is None:
            raise self._rejected(_LOG_CLEANED)
        return commit

    def _commits_since(self, mark: Mark, now: Any) -> dict[int, Commit]:
        if now.version() < mark["version"] or mark["table"] not in ("", now.metadata().id()):
            raise self._rejected("the table was deleted or created anew since then")
        versions = range(mark["version"] + 1, now.version() + 1)
        return dict(zip(versions, in_parallel(self._commit, versions), strict=True))

    def _foreign_appends(self, mark: Mark, owner: str, commits: Mapping[int, Commit]) -> set[str]:
        """The files that others have appended after the check. They stay, so that a begun rewind can be finished."""
        files: set[str] = set()
        for version, commit in commits.items():
            is_foreign = _is_foreign(commit, mark, owner)
            if commit.removed & files or (is_foreign and commit.removed):
                raise self._other_writer(version, commit)
            if is_foreign:
                files |= commit.added
        return files

    def _require_removable(self, now: Any) -> None:
        if _is_set(now, "delta.appendOnly"):
            raise self._rejected("its property delta.appendOnly forbids removing rows")

    def _actions(self, mark: Mark, commits: Mapping[int, Commit], now: Any, *, spared: set[str]) -> list[Any]:
        surplus = self._files_of(now, without=self._marked_snapshot(mark))
        removals = [file.removeWithTimestamp(now_ms(), True) for file in surplus if file.path() not in spared]
        return [*removals, *self._files_to_add_back(mark, commits, now)]

    def _lowered_versions(self, mark: Mark, commits: Mapping[int, Commit]) -> list[Any]:
        """The `txn` actions that take back the versions which a function has set itself."""
        if OWN_STAMPS not in mark:
            return []
        stamped = (commit for commit in commits.values() if commit.note in mark[OWN_STAMPS])
        applications = {each for commit in stamped for each in commit.applications if not is_function_application(each)}
        then, actions = self._marked_snapshot(mark) if applications else None, []
        for application in sorted(applications):
            version = option() if then is None else then.transactions().get(application)
            fields = {
                "appId": application,
                "version": version.get() if version.isDefined() else -1,
                "lastUpdated": now_ms(),
            }
            actions.append(sql_object("delta.actions.Action").fromJson(json.dumps({"txn": fields})))
        return actions

    def _marked_snapshot(self, mark: Mark) -> Any:
        """The snapshot of the marked version; None if there was no table."""
        if mark["version"] < 0:
            return None
        try:
            return called(self._log.java, "getSnapshotAt", mark["version"])
        except SPARK_ERRORS:
            if self._log.java.history().getEarliestRecreatableCommit() > mark["version"]:
                raise self._rejected(_LOG_CLEANED) from None
            raise

    def _files_to_add_back(self, mark: Mark, commits: Mapping[int, Commit], now: Any) -> list[Any]:
        """The marked version's files that OPTIMIZE or a backfill has replaced. Raises if they cannot return."""
        then = self._marked_snapshot(mark)
        if then is None or not any(commit.removed for commit in commits.values()):
            return []
        files = self._files_of(then, without=now)
        if files and not then.protocol().canUpgradeTo(now.protocol()):
            raise self._rejected("the table has dropped a feature since then, which its files of that time may need")
        if not all(in_parallel(self._is_stored, files)):
            raise self._rejected("VACUUM has deleted files of that point")
        return files

    def _is_stored(self, file: Any) -> bool:
        paths = [file.absolutePath(self._log.java)]
        if (vector := file.deletionVector()) is not None and vector.isOnDisk():
            paths.append(vector.absolutePath(self._log.java.dataPath()))
        # A shallow clone has files in another table's folder.
        return all(Folder(self._session, path.toString(), self._folder.options).exists("") for path in paths)

    def _files_of(self, snapshot: Any, *, without: Any) -> list[Any]:
        """The `AddFile` actions of a snapshot that the snapshot `without` lacks, or has with other deleted rows."""
        typed = snapshot.allFiles()
        files = DataFrame(typed.toDF(), self._session)
        if without is not None:
            vector = (f"deletionVector.{name}" for name in ("storageType", "pathOrInlineDv", "offset"))
            key = F.concat_ws("\n", "path", *vector)
            others = DataFrame(without.allFiles().toDF(), self._session).select(key.alias("other"))
            files = files.join(others, key == F.col("other"), "left_anti")
        changed = files.withColumn("dataChange", F.lit(True))
        return list(getattr(changed._jdf, "as")(typed.encoder()).collectAsList())

    @contextmanager
    def _with_note(self, note: str) -> Iterator[None]:
        """Give the block's commit this `userMetadata`. Delta takes it from the thread's active session."""
        conf = sql_class("SparkSession").active().conf()
        before = conf.get(NOTE_SETTING, None)
        conf.set(NOTE_SETTING, note)
        try:
            yield
        finally:
            if before is None:
                conf.unset(NOTE_SETTING)
            else:
                conf.set(NOTE_SETTING, before)

    def _other_writer(self, version: int, commit: Commit) -> InvalidInput:
        return self._rejected("another writer has changed rows since then", version=version, operation=commit.operation)

    def _rejected(self, reason: str, **fields: object) -> InvalidInput:
        return not_restorable(self._folder.url(), reason, **fields)


def _is_foreign(commit: Commit, mark: Mark, owner: str) -> bool:
    """Whether the commit changes rows, and is not the query's."""
    query = Owner(owner, (mark["identity"], *mark.get(OTHER_IDENTITIES, ())), stamps=mark.get(OWN_STAMPS, ()))
    return commit.changes_rows and not query.wrote(commit.applications, commit.note)


def _is_set(snapshot: Any, name: str) -> bool:
    """Whether a property of the table is true."""
    properties = json.loads(snapshot.metadata().json())["metaData"].get("configuration", {})
    return bool(properties.get(name, "").lower() == "true")
