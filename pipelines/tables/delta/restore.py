"""Restores a Delta table: one commit gives it the data files of the marked version again.

If others have appended since, that commit only takes the query's own commits out; see `writers.py` and `subtraction.py`.

Delta's RESTORE command would also undo what others have changed in the table's definition, and could not be tied to the
version that was checked for other writers. This commit has the definition that `redefinition.py` chooses, and is made anew if
anyone changes rows meanwhile. On S3 that takes the conditional writes of Delta 4.5; see `warnings`.

A `txnVersion` that Rollforward or Spark has set stays too, because batch ids go on rising. One that a function has set
may come from its rows, and would make Delta skip the replay. The commit takes that back to its value at the mark.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, NamedTuple

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pipelines.config.masking import without_secrets
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.hadoop import Folder, in_parallel
from pipelines.spark.java import called, items, java_causes
from pipelines.spark.scala import option, seq, sql_class, sql_object, substitution
from pipelines.tables.base import LATER_POINT, LOST_EDITS, OWN_STAMPS, Checked, Mark, MarkFields, not_restorable
from pipelines.tables.delta.commit import CLUSTERING_DOMAIN, UNDONE_TAG, Commit, FileId
from pipelines.tables.delta.definition import Definition, why_unreadable_as
from pipelines.tables.delta.file_changes import Action, FileChanges, actions_of
from pipelines.tables.delta.log import (
    CATALOG_MANAGED,
    CATALOG_MANAGED_HINT,
    NOTE_SETTING,
    DeltaLog,
    features_of,
    is_conflict,
    metadata_of,
)
from pipelines.tables.delta.overwrites import first_partial_overwrite
from pipelines.tables.delta.redefinition import Conflict, History, Step, differences
from pipelines.tables.delta.restored_rows import rows_text
from pipelines.tables.delta.subtraction import Inseparable, Subtraction, subtract
from pipelines.tables.delta.writers import Obstacle, Writers, is_own
from pipelines.tables.owner import BACKFILL_NOTE, Owner, is_function_application, stamps_of
from pipelines.tables.replayed import Replayed
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

# The only field in the mark of such a table.
_IS_CATALOG_MANAGED: Final = "is_catalog_managed"
_SINGLE_DRIVER_STORE = "S3SingleDriverLogStore"
_UNGUARDED = (
    "Delta writes this table's log on S3 without conditional writes, so two processes can overwrite each other's commit; "
    "let nothing else write the table during the rewind, not even OPTIMIZE (docs/reference/sinks.md#delta-on-s3)"
)
_CHANGE_FEED = (
    "the table's change feed gets the removed rows as deletions; after an OPTIMIZE, it also gets rows that stay, "
    "as deletions and insertions in one version"
)
_ONE_WRITER = "another writer has appended rows, and Delta writes this table's log on S3 without conditional writes"
_ONE_WRITER_HINT = f"move to Delta 4.5 (docs/reference/sinks.md#delta-on-s3), or {LATER_POINT}"
_REDEFINED = "another writer has appended rows since then, and the table's definition would have to go back"
_VACUUMED = "VACUUM has deleted files of that point"
_COMMIT_ATTEMPTS = 100
_COMMITS_PER_READ = 256
# How far the clock of another writer may be behind that of the query's driver.
_SKEW_MS = 3_600_000
_NOTHING = "no rows had to be removed"
_LOG_CLEANED = "Delta has deleted that part of its log (delta.logRetentionDuration)"
_READABLE = "until VACUUM or the end of delta.deletedFileRetentionDuration"
_PARTIAL = (
    "its foreachBatch function has overwritten part of {} in version {}, and the replay merges its batches, "
    "so rows can stay that a later batch had replaced; delete those after the replay"
)
_CREATED = (
    "other code has created {}, and the replay's values are cast to its types; "
    "to change them, replace the emptied table before you start the pipeline"
)
# How many versions up to the mark show what the function's earlier code does.
_EARLIER_COMMITS = 8
_FEED, _VECTORS = "delta.enableChangeDataFeed", "delta.enableDeletionVectors"
# Delta lets only its own commands change the partition columns, unless this setting is false.
_PARTITION_CHECK = "spark.databricks.delta.partitionColumnChangeCheck"
# A table may have gained these since the mark: older files are valid under them, or `redefinition.py` checks their use.
_HARMLESS_FEATURES = frozenset(
    {
        "allowColumnDefaults",
        "appendOnly",
        "changeDataFeed",
        "checkConstraints",
        "clustering",
        "columnMapping",
        "deletionVectors",
        "domainMetadata",
        "generatedColumns",
        "identityColumns",
        "inCommitTimestamp",
        "invariants",
        "timestampNtz",
        "typeWidening",
        "v2Checkpoint",
        "vacuumProtocolCheck",
        "variantType",
    }
)


class _Redefinition(NamedTuple):
    """The table's definition before and after a restore that changes it."""

    before: Definition
    after: Definition


class DeltaRestore:
    """The `Restorable` for the Delta table in `folder`, which need not exist yet. `name` is the one in its catalog."""

    def __init__(self, session: SparkSession, folder: Folder, name: str | None = None) -> None:
        self._session = session
        self._folder = folder
        self._name = name
        self._subtracted: tuple[Subtraction, list[Any]] | None = None

    @cached_property
    def _log(self) -> DeltaLog:
        return DeltaLog(self._session, path=self._folder.url(), name=self._name, options=self._folder.options)

    def mark(self, identity: str, batch: int | None) -> MarkFields:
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

    def mark_before(self, mark: Mark, owner: str) -> Mark:
        """The mark with the version before the query's first commit since its `at_ms`, or else with the newest one."""
        self._require_own_log(mark)
        now = self._log.snapshot()
        before, is_reached = int(now.version()), False
        for version, commit in self._newest_first(before):
            if commit is None:
                if is_reached:
                    break
                raise self._rejected(_LOG_CLEANED)
            age_ms = -1 if commit.written_ms is None else mark["at_ms"] - commit.written_ms
            # The check decides about a commit that names only the pipeline.
            is_ours = is_own(commit, mark, owner) or commit.stamp in stamps_of(owner)
            is_reached = is_reached or age_ms >= 0
            if age_ms >= (0 if is_ours else _SKEW_MS):
                break
            if is_ours:
                before = version - 1
        return {**mark, "table": now.metadata().id() if before >= 0 else "", "version": before}

    def _newest_first(self, newest: int) -> Iterator[tuple[int, Commit | None]]:
        for last in range(newest, -1, -_COMMITS_PER_READ):
            yield from reversed(list(self._log.commits(range(max(0, last - _COMMITS_PER_READ + 1), last + 1))))

    def collect(self, retention_s: float) -> None:
        """That is left to Delta's VACUUM."""

    def check(self, mark: Mark, owner: str, checkpoint: str | None) -> Checked:
        self._require_own_log(mark)
        transaction = self._log.transaction()
        now = transaction.snapshot()
        commits = self._commits_since(mark, now)
        writers = Writers.of(commits, mark, owner)
        self._require_none(writers.obstacle)
        self._require_removable(now)
        redefined = self._redefinition(mark, owner, writers, now)
        if not writers.has_other_rows:
            returning = self._files_to_add_back(mark, commits, now, is_for_check=True)
        elif self._has_one_writer_store():
            raise not_restorable(self._folder.url(), _ONE_WRITER, _ONE_WRITER_HINT)
        else:
            returning = self._returning(mark, self._subtraction(writers), now)
        if returning or redefined is not None:
            self._try_commit(transaction, returning, redefined)
        effect, changes_columns = "keeps today's schema and properties", False
        if redefined is not None:
            effect = f"also changes the table's definition ({'; '.join(differences(*redefined))})"
            changes_columns = redefined.before.columns != redefined.after.columns
        others = "; those that others have appended stay" * writers.has_other_rows
        undone = self._subtraction(writers) if writers.has_other_rows else None
        counts = rows_text(self._log, commits, undone, returning)
        text = f"rows written after the point are removed{counts} by one commit, which {effect}{others}"
        about = redefined is not None, changes_columns, self._differences(mark, owner, commits)
        return Checked(text, *about, is_shared=writers.has_other_rows, lost_edits=writers.lost_edits)

    def _differences(self, mark: Mark, owner: str, commits: Mapping[int, Commit]) -> tuple[str, ...]:
        if OWN_STAMPS not in mark:
            return ()
        url, undone = without_secrets(self._folder.url()), _of_function(commits, mark, owner)
        if not undone:
            return ()
        # The bug may be that the undone code has stopped overwriting.
        versions = range(max(0, mark["version"] - _EARLIER_COMMITS + 1), mark["version"] + 1)
        earlier = dict(self._log.commits(versions))
        overwrites = (first_partial_overwrite(each) for each in (undone, _of_function(earlier, mark, owner)))
        reasons = [_PARTIAL.format(url, version) for version in overwrites if version is not None][:1]
        if Replayed.of(mark).is_other_code and _has_set_types({**earlier, **commits}, mark, owner):
            reasons.append(_CREATED.format(url))
        return tuple(reasons)

    def _try_commit(self, transaction: Any, returning: list[Any], redefined: _Redefinition | None) -> None:
        """Let Delta validate the commit. Nothing is written."""
        try:
            actions = [*returning, *_redefine(transaction, redefined)]
            # Delta 4.5 has renamed the method, and has given its name to a later step.
            name = "prepareInitialActions" if "prepareInitialActions" in dir(transaction) else "prepareCommit"
            getattr(transaction, name)(seq(actions), _operation(0))
        except SPARK_ERRORS as error:
            cause = next((each.getMessage() for each in java_causes(error)), None) or type(error).__name__
            reason = f"Delta would reject the commit: {without_secrets(cause.splitlines()[0])}"
            raise not_restorable(self._folder.url(), reason, f"change that in the table, or {LATER_POINT}") from error

    def writers_since(self, mark: Mark, owner: str) -> Writers:
        """The part of `check` that is about other writers. It runs no Spark job."""
        self._require_own_log(mark)
        return Writers.of(self._commits_since(mark, self._log.snapshot()), mark, owner)

    def _require_none(self, obstacle: Obstacle | None) -> None:
        if obstacle is not None:
            about = {"version": obstacle.version, "operation": obstacle.operation}
            raise not_restorable(self._folder.url(), obstacle.reason, obstacle.hint, **about)

    def _has_one_writer_store(self) -> bool:
        store = self._log.java.store()
        if store.getClass().getSimpleName() == "DelegatingLogStore":
            store = store.getDelegate(self._log.java.logPath())
        if store.getClass().getSimpleName() == "LogStoreAdaptor":
            store = store.logStoreImpl()
        return bool(store.getClass().getSimpleName() == _SINGLE_DRIVER_STORE)

    def warnings(self) -> list[str]:
        found = [_UNGUARDED] if self._has_one_writer_store() else []
        return [*found, _CHANGE_FEED] if _is_set(self._log.snapshot(), _FEED) else found

    def written_folders(self) -> list[Folder]:
        return [self._folder.below("_delta_log")]

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        self._require_own_log(mark)
        commits = self._commits_since(mark, self._log.snapshot())
        return any(commit.changes_rows or commit.is_query_definition for commit in commits.values())

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        self._require_own_log(mark)
        for _ in range(_COMMIT_ATTEMPTS):
            try:
                version = self._commit_once(mark, owner, Owner(owner).rewind_note(rewind_id))
            except InvalidInput as rejected:
                hint = f"{rejected.hint}; a new rewind needs `rollforward rewind {owner.partition('/')[0]} --abandon` first"
                raise InvalidInput(rejected.message, **rejected.fields, hint=hint) from rejected
            except SPARK_ERRORS as error:
                if not is_conflict(error):
                    raise
            else:
                if version is None:
                    return _NOTHING
                return f"{_READABLE}, the removed rows can be read with VERSION AS OF {version - 1}"
        hint = "pause them, and repeat the command"
        raise Unavailable("other writers keep changing the table", sink=without_secrets(self._folder.url()), hint=hint)

    def _commit_once(self, mark: Mark, owner: str, note: str) -> int | None:
        """The version of the commit with this note; None if none is needed."""
        transaction = self._log.transaction()
        now = transaction.snapshot()
        commits = self._commits_since(mark, now)
        if (made := next((version for version, each in commits.items() if each.note == note), None)) is not None:
            return made
        writers = Writers.of(commits, mark, owner)
        self._require_none(writers.late_obstacle(mark.get(LOST_EDITS, ())))
        changes = [commit for commit in commits.values() if commit.changes_rows or commit.restored is not None]
        actions, tags = self._lowered_versions(mark, commits), {}
        if changes:
            self._require_removable(now)
        if writers.has_other_rows:
            # It does not read the table, so only in one without partitions does an append make it fail.
            undone = sorted([*writers.own, *writers.edits])
            actions += self._subtracting(mark, writers, now)
            needs_commit, tags = bool(undone), {UNDONE_TAG: json.dumps(undone)}
        else:
            transaction.readWholeTable()
            actions += self._returning_to_mark(mark, commits, now) if changes else []
            # Even a commit without actions tells the table's readers which versions to pass over.
            needs_commit = bool(changes) and changes[-1].restored != mark["version"]
        redefined = self._redefinition(mark, owner, writers, now)
        actions += _redefine(transaction, redefined)
        if not (actions or needs_commit) and redefined is None:
            return None
        reach("sink.before-restore")
        with _setting(NOTE_SETTING, note), _setting(_PARTITION_CHECK, "false"):
            version = transaction.commit(seq(actions), _operation(mark["version"]), substitution(tags))
        reach("sink.restored")
        return int(version)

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
        commits = {}
        for version, commit in self._log.commits(range(mark["version"] + 1, now.version() + 1)):
            if commit is None:
                raise self._rejected(_LOG_CLEANED)
            commits[version] = commit
        return commits

    def _require_removable(self, now: Any) -> None:
        if _is_set(now, "delta.appendOnly"):
            raise self._rejected("its property delta.appendOnly forbids removing rows")

    def _redefinition(self, mark: Mark, owner: str, writers: Writers, now: Any) -> _Redefinition | None:
        """None if today's definition stays. Raises `InvalidInput` if none fits both the mark's files and others' changes."""
        commits = writers.commits
        if not any(commit.changes_rows or commit.is_query_definition for commit in commits.values()):
            return None
        if not any(commit.changes_definition for commit in commits.values()):
            return None
        history = self._history(mark, owner, commits)
        returns_rows = any(commit.changes_rows and commit.removed for commit in commits.values())
        try:
            restored = history.restored(Replayed.of(mark), returns_rows=returns_rows and mark["version"] >= 0)
        except Conflict as conflict:
            raise not_restorable(self._folder.url(), conflict.reason, conflict.hint) from None
        if restored == history.now:
            return None
        if writers.has_other_rows:
            # Their files have the definition that would be undone.
            raise self._rejected(_REDEFINED)
        if (then := self._marked_snapshot(mark)) is not None:
            self._require_features(then, now)
        loses_column = why_unreadable_as(history.now.columns, restored.columns, allows_widening=False)
        if loses_column and restored.is_set(_FEED) and restored.mapping_mode != "none":
            reason = "with column mapping and a change feed, Delta lets no commit both remove a column and change rows"
            raise not_restorable(self._folder.url(), reason, f"set {_FEED} to false, rewind, and set it to true again")
        return _Redefinition(history.now, restored)

    def _history(self, mark: Mark, owner: str, commits: Mapping[int, Commit]) -> History:
        then = self._marked_snapshot(mark)
        first = latest = Definition(()) if then is None else _definition_of(then)
        steps = []
        # The earlier code's `INSERT *` or `union` would fail on a column, however that was added.
        only_appends = OWN_STAMPS not in mark or not any(
            _replaces_rows(each) for each in _of_function(commits, mark, owner).values()
        )
        for commit in (each for each in commits.values() if each.changes_definition):
            clustering = latest.clustering if commit.clustering is None else commit.clustering
            latest = latest if commit.metadata is None else Definition.parse(commit.metadata)
            latest = replace(latest, clustering=clustering)
            steps.append(Step(latest, is_own(commit, mark, owner), only_appends and not _replaces_rows(commit)))
        return History(steps[0].after, steps[1:], is_new=steps[0].is_own) if then is None else History(first, steps)

    def _require_features(self, then: Any, now: Any) -> None:
        if not then.protocol().canUpgradeTo(now.protocol()):
            raise self._rejected("the table has dropped a feature since then, which its files of that time may need")
        if gained := sorted(features_of(now) - features_of(then) - _HARMLESS_FEATURES):
            raise self._rejected(
                f"the table has gained the feature {gained[0]}, which its files of that time may not fit"
            )

    def _returning_to_mark(self, mark: Mark, commits: Mapping[int, Commit], now: Any) -> list[Any]:
        then = self._marked_snapshot(mark)
        changes = FileChanges.of(self._log, commits)
        if changes is not None and changes.net is not None and _add_up(then, *changes.net, now):
            added, removed = changes.net
            surplus = [_action({"add": each}) for each in added]
            returning = self._files_to_add_back(mark, commits, now) if removed else []
        else:
            surplus, returning = self._files_of(now, without=then), self._files_to_add_back(mark, commits, now)
        return [*(file.removeWithTimestamp(now_ms(), True) for file in surplus), *returning]

    def _subtraction(self, writers: Writers) -> Subtraction:
        try:
            return subtract(writers.commits, {*writers.own, *writers.edits})
        except Inseparable as found:
            raise self._rejected("another writer has changed the rows to remove", version=found.version) from None

    def _subtracting(self, mark: Mark, writers: Writers, now: Any) -> list[Any]:
        """Another attempt has to be quick, or the next append comes first. So it takes the same actions if they still fit."""
        subtraction = self._subtraction(writers)
        if self._subtracted is None or self._subtracted[0] != subtraction:
            surplus = (file.removeWithTimestamp(now_ms(), True) for file in self._as_added(subtraction.surplus))
            self._subtracted = subtraction, [*surplus, *self._returning(mark, subtraction, now)]
        return self._subtracted[1]

    def _returning(self, mark: Mark, subtraction: Subtraction, now: Any) -> list[Any]:
        """The files that a subtraction adds back. Raises if they cannot return."""
        files = self._as_added({file: at for file, at in subtraction.returning.items() if at is not None})
        if older := [file.path for file, at in subtraction.returning.items() if at is None]:
            files += self._files_of(self._marked_snapshot(mark), without=None, among=older)
        if len(files) != len(subtraction.returning):
            raise self._rejected(_LOG_CLEANED)
        self._require_returnable(files, self._marked_snapshot(mark) if files else None, now)
        return files

    def _as_added(self, versions: Mapping[FileId, int]) -> list[Any]:
        """The `AddFile` action of each file in its version."""
        found = actions_of(self._log, "add", {file.path: version for file, version in versions.items()})
        if found is None:
            raise self._rejected(_LOG_CLEANED)
        return [_action({"add": {**each, "dataChange": True}}) for each in found.values()]

    def _lowered_versions(self, mark: Mark, commits: Mapping[int, Commit]) -> list[Any]:
        """The `txn` actions that take back the versions which a function has set itself."""
        if OWN_STAMPS not in mark:
            return []
        stamped = (commit for commit in commits.values() if commit.stamp in mark[OWN_STAMPS])
        applications = {each for commit in stamped for each in commit.applications if not is_function_application(each)}
        then, actions = self._marked_snapshot(mark) if applications else None, []
        for application in sorted(applications):
            version = option() if then is None else then.transactions().get(application)
            fields = {
                "appId": application,
                "version": version.get() if version.isDefined() else -1,
                "lastUpdated": now_ms(),
            }
            actions.append(_action({"txn": fields}))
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

    def _files_to_add_back(
        self, mark: Mark, commits: Mapping[int, Commit], now: Any, *, is_for_check: bool = False
    ) -> list[Any]:
        """The marked version's files that a MERGE, OPTIMIZE or a backfill has replaced. Raises if they cannot return."""
        then = self._marked_snapshot(mark)
        if then is None or not any(commit.removed for commit in commits.values()):
            return []
        # A session's first Spark job takes longer than the rest of its check.
        changes = FileChanges.of(self._log, commits) if is_for_check else None
        old = None if changes is None else changes.old_as_added()
        files = self._files_of(then, without=now) if old is None else [_action({"add": each}) for each in old]
        self._require_returnable(files, then, now)
        return files

    def _require_returnable(self, files: list[Any], then: Any, now: Any) -> None:
        if files and then is not None:
            self._require_features(then, now)
        if not _is_set(now, _VECTORS) and any(file.deletionVector() is not None for file in files):
            reason = "its files of that time have deletion vectors, which it no longer allows"
            raise not_restorable(self._folder.url(), reason, f"set its property {_VECTORS} to true for the rewind")
        if not all(in_parallel(self._is_stored, files)):
            raise self._rejected(_VACUUMED)

    def _is_stored(self, file: Any) -> bool:
        paths = [file.absolutePath(self._log.java)]
        if (vector := file.deletionVector()) is not None and vector.isOnDisk():
            paths.append(vector.absolutePath(self._log.java.dataPath()))
        # A shallow clone has files in another table's folder.
        return all(Folder(self._session, path.toString(), self._folder.options).exists("") for path in paths)

    def _files_of(self, snapshot: Any, *, without: Any, among: Sequence[str] = ()) -> list[Any]:
        """The `AddFile` actions of a snapshot that the snapshot `without` lacks, or has with other deleted rows.

        among: only those with these paths, if any are given.
        """
        typed = snapshot.allFiles()
        files = DataFrame(typed.toDF(), self._session)
        if among:
            files = files.where(F.array_contains(F.split(F.lit("\n".join(among)), "\n"), F.col("path")))
        if without is not None:
            vector = (f"deletionVector.{name}" for name in ("storageType", "pathOrInlineDv", "offset"))
            key = F.concat_ws("\n", "path", *vector)
            others = DataFrame(without.allFiles().toDF(), self._session).select(key.alias("other"))
            files = files.join(others, key == F.col("other"), "left_anti")
        changed = files.withColumn("dataChange", F.lit(True))
        return list(getattr(changed._jdf, "as")(typed.encoder()).collectAsList())

    def _rejected(self, reason: str, **fields: object) -> InvalidInput:
        return not_restorable(self._folder.url(), reason, **fields)


@contextmanager
def _setting(name: str, value: str) -> Iterator[None]:
    """Give the block's commit this setting. Delta takes it from the thread's active session."""
    conf = sql_class("SparkSession").active().conf()
    before = conf.get(name, None)
    conf.set(name, value)
    try:
        yield
    finally:
        if before is None:
            conf.unset(name)
        else:
            conf.set(name, before)


def _operation(version: int) -> Any:
    return sql_class("delta.DeltaOperations$Restore")(option(version), option())


def _action(fields: Mapping[str, Any]) -> Any:
    return sql_object("delta.actions.Action").fromJson(json.dumps(fields))


def _add_up(then: Any, added: list[Action], removed: list[Action], now: Any) -> bool:
    """Whether Delta's checksums of both snapshots confirm the number and the bytes of the files in which they differ."""
    if then is None or not (then.checksumOpt().isDefined() and now.checksumOpt().isDefined()):
        return False
    before, after = then.checksumOpt().get(), now.checksumOpt().get()
    size = sum(each["size"] for each in added) - sum(each["size"] for each in removed)
    differences = after.numFiles() - before.numFiles(), after.tableSizeBytes() - before.tableSizeBytes()
    return differences == (len(added) - len(removed), size)


def _redefine(transaction: Any, redefined: _Redefinition | None) -> list[Any]:
    """Give the transaction the new definition. Returns the actions that its commit needs for that."""
    if redefined is None:
        return []
    metadata = redefined.after.in_metadata(metadata_of(transaction.snapshot()))
    called(transaction, "updateMetadata", _action({"metaData": metadata}))
    if (clustering := redefined.after.clustering) == redefined.before.clustering:
        return []
    return [_action({"domainMetadata": {"domain": CLUSTERING_DOMAIN, "configuration": clustering, "removed": False}})]


def _definition_of(snapshot: Any) -> Definition:
    # Reading the domains takes a Spark job.
    domains = items(snapshot.domainMetadata()) if "clustering" in features_of(snapshot) else []
    clustering = next((each.configuration() for each in domains if each.domain() == CLUSTERING_DOMAIN), "")
    return Definition.parse(metadata_of(snapshot), clustering)


def _of_function(commits: Mapping[int, Commit | None], mark: Mark, owner: str) -> dict[int, Commit]:
    """Those with which the function has changed rows."""
    found = {version: commit for version, commit in commits.items() if commit is not None and commit.changes_rows}
    return {
        version: commit
        for version, commit in found.items()
        if commit.restored is None and not commit.note.startswith(BACKFILL_NOTE) and is_own(commit, mark, owner)
    }


def _has_set_types(commits: Mapping[int, Commit | None], mark: Mark, owner: str) -> bool:
    """Whether the function has created the table, which has no rows at the mark, and may cast what it writes there.

    Delta rejects an append of other types, but a MERGE or an UPDATE casts them.
    """
    if (creation := commits.get(0)) is None or creation.stamp not in mark[OWN_STAMPS]:
        return False
    written = _of_function(commits, mark, owner)
    if any(commit.rows != 0 for version, commit in written.items() if version <= mark["version"]):
        return False
    return any(commit.parameters.get("mode") != "Append" for commit in (creation, *written.values()))


def _replaces_rows(commit: Commit) -> bool:
    is_rewritten = commit.changes_rows and bool(commit.removed)
    return is_rewritten or commit.operation == "MERGE" or commit.parameters.get("mode") == "Overwrite"


def _is_set(snapshot: Any, name: str) -> bool:
    """Whether a property of the table is true."""
    return Definition.parse(metadata_of(snapshot)).is_set(name)
