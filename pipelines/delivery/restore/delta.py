"""Restores a Delta table: one commit gives it the data files of the marked version again.

Delta's RESTORE command would also bring back that version's schema and properties, and could not be tied to the version
that was checked for other writers. This commit leaves both and the writers' `txnVersion` as they are, and fails if anyone
changes rows after the check.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pipelines.delivery.delta_log import BACKFILL_NOTE, REWIND_NOTE, Commit
from pipelines.delivery.hadoop import Folder, in_parallel
from pipelines.delivery.restore.base import Mark, not_restorable
from pipelines.delivery.restore.plan import OTHER_IDENTITIES
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.java import called
from statestore.errors import InvalidInput
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

_NOTE_SETTING = "spark.databricks.delta.commitInfo.userMetadata"
_NOTHING = "no rows had to be removed"
_LOG_CLEANED = "Delta has deleted that part of its log (delta.logRetentionDuration)"


class DeltaRestore:
    """The `Restorable` for the Delta table in `folder`, which need not exist yet."""

    def __init__(self, session: SparkSession, folder: Folder) -> None:
        self._session = session
        self._folder = folder
        java: Any = session._jvm
        self._java = java
        self._delta = self._java.org.apache.spark.sql.delta
        options = self._java.PythonUtils.toScalaMap(folder.options)
        self._log = self._delta.DeltaLog.forTable(session._jsparkSession, folder.path(""), options)

    def mark(self, identity: str, batch: int | None) -> dict[str, Any]:
        transaction = self._log.startTransaction()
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
        now = self._log.startTransaction().snapshot()
        commits = self._commits_since(mark, now)
        for version, commit in commits.items():
            if _is_foreign(commit, mark, owner):
                raise self._other_writer(version, commit)
        self._require_removable(now)
        self._returning(mark, commits, now)
        return (
            "rows written after the point are removed by one commit, which keeps today's schema and properties; "
            "until VACUUM, the version before that commit still has them (VERSION AS OF)"
        )

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        commits = self._commits_since(mark, self._log.startTransaction().snapshot())
        return any(commit.changes_rows for commit in commits.values())

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        note = f"{REWIND_NOTE}{owner} ({rewind_id})"
        transaction = self._log.startTransaction()
        transaction.readWholeTable()
        now = transaction.snapshot()
        commits = self._commits_since(mark, now)
        version = next((number for number, commit in commits.items() if commit.note == note), None)
        if version is None:
            if not any(commit.changes_rows for commit in commits.values()):
                return _NOTHING
            self._require_removable(now)
            actions = self._actions(mark, commits, now, spared=self._foreign_appends(mark, owner, commits))
            if not actions:
                return _NOTHING
            option = self._java.scala.Option
            operation = getattr(self._delta, "DeltaOperations$Restore")(option.apply(mark["version"]), option.empty())
            reach("sink.before-restore")
            with self._noting(note):
                version = transaction.commit(self._java.PythonUtils.toSeq(actions), operation)
            reach("sink.restored")
        return f"until VACUUM, the removed rows can be read with VERSION AS OF {version - 1}"

    def _commit(self, version: int) -> Commit:
        if (lines := self._folder.read(f"_delta_log/{version:020}.json")) is None:
            raise self._refusal(_LOG_CLEANED)
        return Commit.parse(lines)

    def _commits_since(self, mark: Mark, now: Any) -> dict[int, Commit]:
        if now.version() < mark["version"] or mark["table"] not in ("", now.metadata().id()):
            raise self._refusal("the table was deleted or created anew since then")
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
        properties = json.loads(now.metadata().json())["metaData"].get("configuration", {})
        if properties.get("delta.appendOnly", "").lower() == "true":
            raise self._refusal("its property delta.appendOnly forbids removing rows")

    def _actions(self, mark: Mark, commits: Mapping[int, Commit], now: Any, *, spared: set[str]) -> list[Any]:
        surplus = self._files_of(now, without=self._marked(mark))
        removals = [file.removeWithTimestamp(now_ms(), True) for file in surplus if file.path() not in spared]
        return [*removals, *self._returning(mark, commits, now)]

    def _marked(self, mark: Mark) -> Any:
        """The snapshot of the marked version; None if there was no table."""
        if mark["version"] < 0:
            return None
        try:
            return called(self._log, "getSnapshotAt", mark["version"])
        except SPARK_ERRORS:
            if self._log.history().getEarliestRecreatableCommit() > mark["version"]:
                raise self._refusal(_LOG_CLEANED) from None
            raise

    def _returning(self, mark: Mark, commits: Mapping[int, Commit], now: Any) -> list[Any]:
        """The marked version's files that OPTIMIZE or a backfill has replaced. Raises if they cannot return."""
        then = self._marked(mark)
        if then is None or not any(commit.removed for commit in commits.values()):
            return []
        files = self._files_of(then, without=now)
        if files and not then.protocol().canUpgradeTo(now.protocol()):
            raise self._refusal("a table feature that the files of that point may need was dropped")
        if not all(in_parallel(self._is_stored, files)):
            raise self._refusal("VACUUM has deleted files of that point")
        return files

    def _is_stored(self, file: Any) -> bool:
        paths = [file.absolutePath(self._log)]
        if (vector := file.deletionVector()) is not None and vector.isOnDisk():
            paths.append(vector.absolutePath(self._log.dataPath()))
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
    def _noting(self, note: str) -> Iterator[None]:
        """Give the block's commit this `userMetadata`. Delta takes it from the thread's active session."""
        conf = self._java.org.apache.spark.sql.SparkSession.active().conf()
        before = conf.get(_NOTE_SETTING, None)
        conf.set(_NOTE_SETTING, note)
        try:
            yield
        finally:
            if before is None:
                conf.unset(_NOTE_SETTING)
            else:
                conf.set(_NOTE_SETTING, before)

    def _other_writer(self, version: int, commit: Commit) -> InvalidInput:
        return self._refusal("another writer has changed rows since then", version=version, operation=commit.operation)

    def _refusal(self, reason: str, **fields: object) -> InvalidInput:
        return not_restorable(self._folder.url(), reason, **fields)


def _is_foreign(commit: Commit, mark: Mark, owner: str) -> bool:
    """Whether the commit changes rows, and is no batch, backfill or rewind of the query."""
    is_signed = commit.note == BACKFILL_NOTE + owner or commit.note.startswith(f"{REWIND_NOTE}{owner} (")
    is_batch = not commit.applications.isdisjoint([mark["identity"], *mark.get(OTHER_IDENTITIES, ())])
    return commit.changes_rows and not is_signed and not is_batch
