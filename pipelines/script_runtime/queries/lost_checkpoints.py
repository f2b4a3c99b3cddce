"""Keeps a query on Spark from starting anew, unnoticed, because its checkpoint is gone.

`metastore/checkpoint_uses.py` says when a start first tries a `rebuild`, also of a checkpoint that is damaged. The
locations that are recorded here, on either engine, also let `changed_checkpoints.py` notice a new one.
"""

import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.files import last_planned, query_ids
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.driver.reporter import ReportQueue
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.checkpoint_uses import DISPOSABLE, IN_USE, MISSED, ON_ENGINE, RELEASED, CheckpointUse
from pipelines.metastore.deploy import DeployedStage
from pipelines.metastore.embedded import execute
from pipelines.metastore.positions import read_positions
from pipelines.metastore.projection import AuthenticatedSnapshot
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.statement import report_checkpoint
from pipelines.metastore.validate import deployed_body
from pipelines.plan.refs import CheckpointRef
from pipelines.script_runtime.queries.changed_checkpoints import CheckpointChanges, has_harmless_sink, hashed, sink_hash
from pipelines.script_runtime.queries.deleted_checkpoint import require_checkpoint
from pipelines.script_runtime.queries.locations import absolute_refs
from pipelines.script_runtime.queries.new_start import harm_of_new_start
from pipelines.script_runtime.queries.own_deletions import OwnDeletions
from pipelines.script_runtime.queries.rebuild import Rebuild, shows_batches
from pipelines.scripts.compiler.lineage import location_of
from pipelines.scripts.compiler.planner import PlannedQuery, location_hash, own_checkpoint
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.background import run_in_background
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.hadoop import Folder
from pipelines.undo.history import PointHistory
from pipelines.undo.points import SparkPosition, spark_point_store
from statestore.errors import InvalidInput, RollforwardError
from statestore.failpoints import reach
from statestore.recovery.planner import Strategy
from statestore.snapshots.points import RestorePoint

log = structlog.get_logger()
_WAIT_S = 10.0
_OUTDATED = "it lacks the query's last batches, as an old copy does"


class CheckpointUnusable(InvalidInput):
    """A query's checkpoint is gone or damaged, and the start cannot rebuild it."""


class LostCheckpoints:
    """Watches the checkpoints of a script's queries during one run. Create it before the script runs."""

    def __init__(
        self, row: PipelineDefinition, script: Script, registry: Registry, settings: Settings, secrets: Secrets
    ) -> None:
        self._row = row
        self._registry = registry
        self._settings = settings
        self._secrets = secrets
        self._uses = dict(row.checkpoints)
        self._changes = CheckpointChanges(row, registry, settings, secrets)
        self._disposable = CheckpointUse(DISPOSABLE, code=script.code)
        self._records = {record.name: record for record in script.queries if record.engine == SPARK}
        checkpoints = (each.used.checkpoint for each in self._records.values())
        self.deletions = OwnDeletions(each.path for each in checkpoints if each is not None and not each.is_default)
        # The URL of each started query's checkpoint, unless it is exempt.
        self._urls: dict[str, str] = {}
        self._is_disposable: dict[str, bool] = {}
        self._reports = ReportQueue(row.name)

    def check(self, frame: DataFrame, planned: PlannedQuery, location: str) -> None:
        """Before a query starts: rebuild its checkpoint if that is lost, or raise `InvalidInput` if it must not start."""
        session, name = frame.sparkSession, planned.record.name
        folder = Folder(session, location)
        self._is_disposable[name] = planned.record.starts_afresh or self.deletions.has_disposed_of(folder.url())
        if self._is_disposable[name] or has_harmless_sink(planned):
            return
        has_batches = last_planned(session, location) >= 0
        if not has_batches:
            self._require_same_root(frame, planned, folder)
        self._changes.check_start_on_spark(frame, planned, folder, self._use(name))
        if has_batches:
            self._repair(session, planned, folder)
            return
        if not self._had_batches(session, planned, folder):
            return
        if not (harm := harm_of_new_start(frame, planned.writer)):
            log.info("the checkpoint is gone; a new start does no harm", query=name)
            return
        message = f"the query's checkpoint is gone, and a new start {harm}"
        self._require_rebuilt(self._rebuild(session, planned, folder), planned, folder, "it was gone", message)

    def check_on_engine(self, session: SparkSession, planned: PlannedQuery) -> None:
        """Before a query on the engine is registered or started: raise `InvalidInput` if its location has changed."""
        if not self._is_temporary(session, planned):
            self._changes.check_start_on_engine(session, planned, self._use(planned.record.name))

    def start_on_engine(self, session: SparkSession, planned: PlannedQuery, first: DeployedStage) -> None:
        """Record the location, if any, of a query that starts on the engine. Raises `InvalidInput` if it was emptied."""
        if own_checkpoint(session, planned.writer) is None:
            return
        name, before = planned.record.name, self._use(planned.record.name)
        location = "" if self._is_temporary(session, planned) else location_hash(session, planned.writer)
        use = CheckpointUse(ON_ENGINE, location, fresh_at_ms=planned.record.fresh_at_ms)
        had_files = before == replace(use, has_files=True)
        has_files = require_checkpoint(session, planned, first, self._settings, had_files=had_files)
        self._report(name, replace(use, has_files=has_files and bool(location)))

    def _is_temporary(self, session: SparkSession, planned: PlannedQuery) -> bool:
        url = location_of(session, "parquet", own_checkpoint(session, planned.writer) or "", None)
        return bool(url) and self.deletions.has_disposed_of(url)

    def _require_same_root(self, frame: DataFrame, planned: PlannedQuery, folder: Folder) -> None:
        """Raise `InvalidInput` if the query's checkpoint is missing only because a setting has moved its location."""
        name, root = planned.record.name, self._root(frame.sparkSession, planned)
        use, record = self._use(name), self._records.get(name)
        if record is None or not root:
            return
        # Only the definition knows where an earlier release has kept it.
        earlier = use.root if use.root or use.location else _root_of(record.used.checkpoint)
        if earlier in ("", root) or self._last_active_at(record) * 1000 <= record.fresh_at_ms:
            return
        if harm := harm_of_new_start(frame, planned.writer):
            self._store(name, replace(use, root=earlier))
            raise CheckpointUnusable(
                f"the default location of checkpoints has changed, and a new start {harm}",
                query=name,
                location=self._shown(folder),
                hint="set checkpoint_url back, or copy the query's checkpoint to this location; "
                f"or, to accept a new start, deploy with `--replace --start-fresh {name}`",
            )

    def _root(self, session: SparkSession, planned: PlannedQuery) -> str:
        refs = absolute_refs(session, planned, self._row.name, self._settings).masked(self._secrets.masked)
        return _root_of(refs.checkpoint)

    def _last_active_at(self, record: QueryRecord) -> float:
        """The last Unix time at which the query is known to have run; 0 if it never has."""
        reports = self._registry.last_batches(self._row.name, record.name, limit=1)
        position = read_positions(self._registry.engine, self._row).get(record.name)
        times = [report.finished_at for report in reports] + ([position.at] if position and position.offsets else [])
        return max([*times, self._use(record.name).since])

    def _repair(self, session: SparkSession, planned: PlannedQuery, folder: Folder) -> None:
        """Rebuild a checkpoint that has batches if it is damaged, or raise `InvalidInput`."""
        use, checkpoint = self._use(planned.record.name), MovableCheckpoint(session, folder.url())
        if use.location != hashed(folder.url()):
            return
        if planned.record.rewind_obstacle:
            if self._is_outdated(session, planned, folder):
                raise self._unusable(planned, folder, f"the query's checkpoint is damaged: {_OUTDATED}", "")
            return
        skips_batches = planned.writer.options.get("asyncprogresstrackingenabled", "").lower() == "true"
        damage = checkpoint.damage(skips_batches=skips_batches)
        is_behind = use.rebuilt_as is not None and last_planned(session, folder.url()) < use.rebuilt_as
        if not damage and is_behind and checkpoint.is_readable() and checkpoint.query_id() == use.query_id:
            damage = "it is a copy from before its rebuild"
        if not damage and self._is_outdated(session, planned, folder):
            damage = _OUTDATED
        rebuild = self._rebuild(session, planned, folder) if damage or use.is_suspect else None
        if rebuild is not None and not damage and checkpoint.is_readable():
            damage = rebuild.state_damage()
        if damage:
            self._require_rebuilt(rebuild, planned, folder, damage, f"the query's checkpoint is damaged: {damage}")

    def _is_outdated(self, session: SparkSession, planned: PlannedQuery, folder: Folder) -> bool:
        """Whether an old copy has replaced the checkpoint. `require_no_skipping` asks a sink with a log instead."""
        use, checkpoint = self._use(planned.record.name), MovableCheckpoint(session, folder.url())
        if not self._changes.lacks_batches(session, planned, folder.url(), use):
            return False
        is_own = checkpoint.is_readable() and checkpoint.query_id() == use.query_id
        return is_own and not shows_batches(session, planned.writer)

    def _require_rebuilt(
        self, rebuild: Rebuild | None, planned: PlannedQuery, folder: Folder, cause: str, message: str
    ) -> None:
        """Rebuild the checkpoint, or raise `InvalidInput` with the `message`."""
        name = planned.record.name
        if self._use(name).state != RELEASED:
            if (inexact := self._try_rebuild(rebuild, planned, folder, cause)) is not None:
                raise self._missed(planned, folder, message, inexact)
            return
        # A person may have deleted it to start afresh, and a rebuild would bring the old state back.
        inexact = "" if rebuild is None else rebuild.why_inexact(self._shown(folder))
        if rebuild is None or inexact:
            raise self._unusable(planned, folder, message, inexact)
        raise CheckpointUnusable(
            message,
            query=name,
            location=self._shown(folder),
            hint=f"to continue, run `rollforward recover {self._row.name}`, which rebuilds it; "
            f"to accept a new start, deploy with `--replace --start-fresh {name}`",
        )

    def _rebuild(self, session: SparkSession, planned: PlannedQuery, folder: Folder) -> Rebuild | None:
        if (newest := self._newest(planned.record)) is None:
            return None
        return Rebuild(session, planned.writer, folder.url(), self._use(planned.record.name), *newest, self._settings)

    def _try_rebuild(self, rebuild: Rebuild | None, planned: PlannedQuery, folder: Folder, cause: str) -> str | None:
        """Returns None if the checkpoint is rebuilt, and otherwise why not; that is empty if there is no point."""
        name, began = planned.record.name, time.monotonic()
        if rebuild is None:
            return ""
        if name in self._urls:
            # Spark's maintenance of that run could still delete restored files.
            return "this driver has already run the query"
        if reason := rebuild.why_inexact(self._shown(folder)):
            return reason
        query_id = SparkPosition.from_json(rebuild.point.position).query_id

        def record(number: int) -> None:
            rebuilt = replace(self._use(name), location=hashed(folder.url()), query_id=query_id, rebuilt_as=number)
            self._store(name, rebuilt)

        try:
            rebuild.run(record)
        except InvalidInput as error:
            return error.message
        reason, seconds = f"Spark's checkpoint is rebuilt, because {cause}", round(time.monotonic() - began, 3)
        log.warning(reason, query=name, point_batch=rebuild.point.batch, seconds=seconds)
        about = {"task": name, "batch": rebuild.point.batch, "way": Strategy.SNAPSHOT.value, "reason": reason}
        plan = {**about, "offsets": 0, "records": 0, "seconds": seconds}
        self._reports.put(partial(self._registry.add_recovery, self._row.name, "start", plan))
        return None

    def _missed(self, planned: PlannedQuery, folder: Folder, message: str, inexact: str) -> CheckpointUnusable:
        """Record that the query lacks its checkpoint, and return the error that says how to go on."""
        name = planned.record.name
        use = replace(self._use(name), state=MISSED, location=hashed(folder.url()))
        self._report(name, replace(use, fresh_at_ms=planned.record.fresh_at_ms))
        return self._unusable(planned, folder, message, inexact)

    def _unusable(self, planned: PlannedQuery, folder: Folder, message: str, inexact: str) -> CheckpointUnusable:
        name, verdict, rewind = planned.record.name, planned.record.verdict, self._rewind_command(planned.record)
        no_rewind = planned.record.rewind_obstacle or (verdict and verdict.sink_obstacle) or "it has no restore point"
        # A driver ends at the first checkpoint that it cannot rebuild.
        others = ", and add a --query for each other query that has lost its own" * (len(self._records) > 1)
        ways = (
            f"run {rewind}, which rebuilds it{others}"
            if rewind
            else f"`rewind --query` cannot rebuild it, because {no_rewind}",
            "or put the folder back" if rewind else "put the folder back",
            f"or, to accept a new start, deploy with `--replace --start-fresh {name}`",
        )
        fields = {"not_rebuilt_because": inexact} if inexact else {}
        return CheckpointUnusable(message, query=name, location=self._shown(folder), **fields, hint="; ".join(ways))

    def keeps(self, query: str) -> bool:
        """After `check`: whether the script keeps the query's checkpoint for its next run, as far as is known."""
        return not self._is_disposable[query] and self._use(query) != self._disposable

    def record_start(self, session: SparkSession, planned: PlannedQuery) -> str:
        """Just before Spark starts a query: store a new id for this start if a rebuild would need one, and return it."""
        name = planned.record.name
        has_points = self._settings.snapshot_config() is not None and not planned.record.rewind_obstacle
        is_watched = has_points and self.keeps(name) and not has_harmless_sink(planned)
        start_id = uuid.uuid4().hex if is_watched and not shows_batches(session, planned.writer) else ""
        if start_id or self._use(name).start_id:
            self._store(name, replace(self._use(name), start_id=start_id))
            reach("spark-rebuild.start-recorded")
        return start_id

    def started(self, session: SparkSession, planned: PlannedQuery, location: str, query_id: str) -> None:
        """Record the checkpoint on which a query has started."""
        name, url = planned.record.name, Folder(session, location).url()
        self._urls.pop(name, None)
        if self._is_disposable[name]:
            self._report(name, self._disposable)
        elif not has_harmless_sink(planned):
            before = self._use(name)
            since, rebuilt_as = (
                (before.since, before.rebuilt_as) if before.query_id == query_id else (time.time(), None)
            )
            use = CheckpointUse(IN_USE, hashed(url), query_id, since, start_id=before.start_id, rebuilt_as=rebuilt_as)
            sink, fresh_at_ms = sink_hash(session, planned, self._row.name, self._settings), planned.record.fresh_at_ms
            self._report(name, replace(use, root=self._root(session, planned), fresh_at_ms=fresh_at_ms, sink=sink))
            self._urls[name] = url
        self.deletions.started(url)

    def ended(self, session: SparkSession, query: str) -> None:
        """Once a query has ended: record if its checkpoint has vanished under it, which a later stop does not excuse."""
        if (url := self._urls.get(query)) is None:
            return
        self.deletions.ended(url)
        ids = self._read("the checkpoint", query, lambda: query_ids(Folder(session, url)))
        if ids == [] and not self.deletions.has_disposed_of(url):
            self._report(query, replace(self._use(query), state=MISSED))

    def close(self, timeout_s: float) -> None:
        """Once the script has ended: wait until the metastore has what this run has found."""
        for query, url in list(self._urls.items()):
            if self.deletions.has_cleaned_up(url):
                self._report(query, self._disposable)
        self._reports.close(timeout_s)

    def _use(self, query: str) -> CheckpointUse:
        return self._uses.get(query, CheckpointUse())

    def _report(self, query: str, use: CheckpointUse) -> None:
        if use != self._use(query):
            self._uses[query] = use
            self._reports.put(partial(execute, report_checkpoint(self._row.name, query, use), self._settings))

    def _store(self, query: str, use: CheckpointUse) -> None:
        """Like `_report`, but in this thread, once the queued reports are written. Raises if it fails."""
        has_caught_up = threading.Event()
        self._reports.put(has_caught_up.set)
        has_caught_up.wait()
        execute(report_checkpoint(self._row.name, query, use), self._settings)
        self._uses[query] = use

    def _shown(self, folder: Folder) -> str:
        return self._secrets.masked(without_secrets(folder.url()))

    def _had_batches(self, session: SparkSession, planned: PlannedQuery, folder: Folder) -> bool:
        """Whether the query may have run batches on a checkpoint in this folder, which has none now."""
        use = self._use(planned.record.name)
        if use.state == DISPOSABLE:
            return False
        if not use.location:
            return self._has_run_unrecorded(session, planned, folder)
        if use.location != hashed(folder.url()):
            return False
        if use.query_id not in query_ids(folder):
            return True
        # It is the same checkpoint. It has either had no input yet, or lost only its logs.
        reports = self._registry.last_batches(self._row.name, planned.record.name, limit=1)
        return any(report.finished_at >= use.since for report in reports)

    def _has_run_unrecorded(self, session: SparkSession, planned: PlannedQuery, folder: Folder) -> bool:
        """`_had_batches` for a query that only earlier releases have run, by its points, reports and records."""
        if (record := self._records.get(planned.record.name)) is None:
            return False
        point = self._newest_point(record)
        if point is not None and SparkPosition.from_json(point.position).locations.checkpoint == self._shown(folder):
            return True
        reports = self._registry.last_batches(self._row.name, record.name, limit=1)
        position = read_positions(self._registry.engine, self._row).get(record.name)
        if (0 if position is None else position.fresh_at_ms) < record.fresh_at_ms:
            return False
        times = [report.finished_at for report in reports]
        times += [position.at] if position is not None and position.offsets else []
        # The definition has only the version before the last replacement.
        if not times or sum(each.at is not None and each.at > max(times) for each in self._row.revisions[1:]) > 1:
            return False
        versions = [record, *self._replaced(record.name)]
        refs = absolute_refs(session, planned, self._row.name, self._settings).masked(self._secrets.masked)
        is_same = all(each.checkpoint == record.checkpoint for each in versions)
        return is_same and any(each.used.checkpoint == refs.checkpoint for each in versions)

    def _replaced(self, query: str) -> list[QueryRecord]:
        with self._registry.engine.connect() as connection:
            earlier = deployed_body(AuthenticatedSnapshot(connection), self._row.name).get("earlier", [])
        records = (record for each in earlier[-1:] for record in Script.from_json(each["script"]).queries)
        return [record for record in records if record.name == query]

    def _newest_point(self, record: QueryRecord) -> RestorePoint | None:
        return None if (newest := self._newest(record)) is None else newest[1]

    def _newest(self, record: QueryRecord) -> tuple[PointHistory, RestorePoint] | None:
        if record.rewind_obstacle:
            return None

        def newest() -> tuple[PointHistory, RestorePoint] | None:
            store = spark_point_store(self._registry.pipeline(self._row.name), record.name, self._settings)
            return None if store is None or (point := store.newest()) is None else (store, point)

        return self._read("the restore points", record.name, newest)

    def _read[Found](self, what: str, query: str, read: Callable[[], Found]) -> Found | None:
        """The result of `read`; None if it fails or hangs, which must not keep a query from starting or ending."""
        try:
            return run_in_background(f"checkpoint-{query}", read).result(_WAIT_S)
        except (*CALL_ERRORS, OSError, RollforwardError) as error:
            log.warning(f"cannot read {what}", query=query, error=self._secrets.masked(cause_of(error)))
            return None

    def _rewind_command(self, record: QueryRecord) -> str:
        """The rewind to the query's newest point; empty if it has none, or if its sink rules that out."""
        if (record.verdict and record.verdict.sink_obstacle) or (point := self._newest_point(record)) is None:
            return ""
        at = datetime.fromtimestamp((point.at_ms + 999) // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        return f"`rollforward rewind {self._row.name} --query {record.name} --at {at}`"


def _root_of(checkpoint: CheckpointRef | None) -> str:
    return hashed(checkpoint.path) if checkpoint is not None and checkpoint.is_default else ""
