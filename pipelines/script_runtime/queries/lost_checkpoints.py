"""Keeps a query on Spark from starting anew, unnoticed, because its checkpoint is gone.

`metastore/checkpoint_uses.py` says when that fails, and when it only leaves a warning.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import TypeVar

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.admin.on_spark.points import SparkPosition, spark_point_store
from pipelines.checkpoint.files import last_planned, query_ids
from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.driver.reporter import ReportQueue
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.checkpoint_uses import DISPOSABLE, IN_USE, MISSED, RELEASED, CheckpointUse
from pipelines.metastore.embedded import execute
from pipelines.metastore.positions import read_positions
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import LOST_CHECKPOINT, StandingWarning, StandingWarnings
from pipelines.metastore.statement import report_checkpoint
from pipelines.metastore.validate import deployed_body
from pipelines.script_runtime.queries.locations import absolute_refs
from pipelines.script_runtime.queries.new_start import harm_of_new_start
from pipelines.script_runtime.queries.own_deletions import OwnDeletions
from pipelines.scripts.compiler.planner import PlannedQuery
from pipelines.scripts.deployment.definition import HARMLESS_SINKS, SPARK, QueryRecord, Script
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.background import run_in_background
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.hadoop import Folder
from statestore.errors import InvalidInput, RollforwardError
from statestore.failpoints import reach
from statestore.snapshots.points import RestorePoint

log = structlog.get_logger()
_WAIT_S = 10.0
_Found = TypeVar("_Found")


class LostCheckpoints:
    """Watches the checkpoints of a script's queries on Spark during one run. Create it before the script runs."""

    def __init__(
        self, row: PipelineDefinition, script: Script, registry: Registry, settings: Settings, secrets: Secrets
    ) -> None:
        self._row = row
        self._registry = registry
        self._settings = settings
        self._secrets = secrets
        self._uses = dict(row.checkpoints)
        self._disposable = CheckpointUse(DISPOSABLE, code=script.code)
        self._records = {record.name: record for record in script.queries if record.engine == SPARK}
        checkpoints = (each.used.checkpoint for each in self._records.values())
        self.deletions = OwnDeletions(each.path for each in checkpoints if each is not None and not each.is_default)
        # The URL of each started query's checkpoint, unless it is exempt.
        self._urls: dict[str, str] = {}
        self._is_disposable: dict[str, bool] = {}
        self._reports = ReportQueue(row.name)

    def check(self, frame: DataFrame, planned: PlannedQuery, location: str) -> StandingWarning | None:
        """Before a query starts: raise `InvalidInput` if it must not. Otherwise return the warning for `allow`, if any."""
        session, name = frame.sparkSession, planned.record.name
        folder = Folder(session, location)
        self._is_disposable[name] = planned.record.starts_afresh or self.deletions.has_disposed_of(folder.url())
        if self._is_disposable[name] or _has_harmless_sink(planned):
            return None
        if last_planned(session, location) >= 0 or not self._had_batches(session, planned, folder):
            return None
        if not (harm := harm_of_new_start(frame, planned.writer)):
            log.info("the checkpoint is gone; a new start does no harm", query=name)
            return None
        use, shown = self._use(name), self._shown(folder)
        rewind, verdict = self._rewind_command(planned.record), planned.record.verdict
        if use.state == RELEASED:
            text = f"Query {name} has started anew, because its checkpoint {shown} was deleted. Such a start {harm}."
            can_undo = rewind and verdict is not None and verdict.can_remove_rows
            return StandingWarning(name, LOST_CHECKPOINT, f"{text} {rewind} undoes it." if can_undo else text)
        self._report(name, replace(use, state=MISSED, location=_hashed(folder.url())))
        no_rewind = planned.record.rewind_obstacle or (verdict and verdict.sink_obstacle) or "it has no restore point"
        ways = (
            f"run {rewind}, which rebuilds it"
            if rewind
            else f"`rewind --query` cannot rebuild it, because {no_rewind}",
            "or put the folder back" if rewind else "put the folder back",
            f"or, to accept a new start, deploy with `--replace --start-fresh {name}`",
        )
        message = f"the query's checkpoint is gone, and a new start {harm}"
        raise InvalidInput(message, query=name, location=shown, hint="; ".join(ways))

    def allow(self, warning: StandingWarning) -> None:
        """Store the warning about a new start. That comes before Spark creates the checkpoint, so no kill can lose it."""
        log.warning(warning.text)
        StandingWarnings(self._registry.engine).add(self._row, warning)
        reach("lost-checkpoint.warned")

    def started(self, session: SparkSession, planned: PlannedQuery, location: str, query_id: str) -> None:
        """Record the checkpoint on which a query has started."""
        name, url = planned.record.name, Folder(session, location).url()
        self._urls.pop(name, None)
        if self._is_disposable[name]:
            self._report(name, self._disposable)
        elif not _has_harmless_sink(planned):
            before = self._use(name)
            since = before.since if before.query_id == query_id else time.time()
            self._report(name, CheckpointUse(IN_USE, _hashed(url), query_id, since))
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

    def _shown(self, folder: Folder) -> str:
        return self._secrets.masked(without_secrets(folder.url()))

    def _had_batches(self, session: SparkSession, planned: PlannedQuery, folder: Folder) -> bool:
        """Whether the query may have run batches on a checkpoint in this folder, which has none now."""
        use = self._use(planned.record.name)
        if use.state == DISPOSABLE:
            return False
        if not use.location:
            return self._has_run_unrecorded(session, planned, folder)
        if use.location != _hashed(folder.url()):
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
            earlier = deployed_body(Snapshot(connection), self._row.name).get("earlier", [])
        records = (record for each in earlier[-1:] for record in Script.from_json(each["script"]).queries)
        return [record for record in records if record.name == query]

    def _newest_point(self, record: QueryRecord) -> RestorePoint | None:
        if record.rewind_obstacle:
            return None

        def newest() -> RestorePoint | None:
            store = spark_point_store(self._registry.pipeline(self._row.name), record.name, self._settings)
            return None if store is None else store.newest()

        return self._read("the restore points", record.name, newest)

    def _read(self, what: str, query: str, read: Callable[[], _Found]) -> _Found | None:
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


def _has_harmless_sink(planned: PlannedQuery) -> bool:
    return planned.writer.format.lower() in HARMLESS_SINKS


def _hashed(url: str) -> str:
    return hashlib.sha256(without_secrets(url).encode()).hexdigest()[:16]
