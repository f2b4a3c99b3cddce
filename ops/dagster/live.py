"""The sensor that keeps job assets, results and stores up to date.

A change of state is reported by the next tick, and a change of lag within two. An idle pipeline causes no
events.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

import dagster as dg
from dagster._core.storage.asset_check_execution_record import AssetCheckExecutionRecord

from ops.dagster import status
from ops.dagster.deployed import Deployed, displayable_pipelines, opened
from ops.dagster.lag import newest_batches
from ops.dagster.reported import EVERY_TICK_S, AssetEvent, Reported, latest, materialization, sweep
from ops.dagster.status import Status
from ops.dagster.versions import batch_materializations
from ops.machine.environment import settings_now

# Between one and two ticks, so that lag is reported by every second one.
LAG_EVERY_S = 6.0


@dg.sensor(
    name="observe_pipelines",
    minimum_interval_seconds=EVERY_TICK_S,
    default_status=dg.DefaultSensorStatus.RUNNING,
    description="Reports each pipeline's state and lag on its job asset, and its newest batch on its tables and stores.",
)
def observe_pipelines(context: dg.SensorEvaluationContext) -> dg.SensorResult:
    """One sensor tick: report each pipeline's state, lag and newest batches as asset events."""
    settings, instance, now = settings_now(), context.instance, time.time()
    with opened(settings) as registry:
        pipelines = displayable_pipelines(registry)
        batches = newest_batches(registry, pipelines)
        found = status.statuses(settings, registry, instance, pipelines, batches)
        keys = [pipeline.outline.keys for pipeline in pipelines]
        reported = latest(instance, [key for k in keys for key in (k.job, *k.tables.values(), *k.stores.values())])
        checks = instance.event_log_storage.get_latest_asset_check_execution_by_key(
            [dg.AssetCheckKey(k.job, status.CHECK) for k in keys]
        )

        def events_of(pipeline: Deployed) -> Iterator[AssetEvent]:
            job = pipeline.outline.keys.job
            check = checks.get(dg.AssetCheckKey(job, status.CHECK))
            yield from _job_events(pipeline, found[pipeline.name], reported[job], check, now)
            before = now - settings.observe_every_s
            yield from batch_materializations(registry, pipeline, batches, reported, reported_before=before)

        return sweep(context.cursor, [pipeline for pipeline in pipelines if pipeline.name in found], events_of)


def _job_events(
    pipeline: Deployed, current: Status, last: Reported, check: AssetCheckExecutionRecord | None, now: float
) -> Iterator[AssetEvent]:
    key, fields = pipeline.outline.keys.job, current.check()
    metadata = current.metadata()
    changed = any(last.values.get(label) != metadata[label] for label in (status.STATE, status.DETAIL, status.REVISION))
    lag = current.lag if isinstance(current.lag, int) else None
    lag_is_due = last.values.get(status.LAG) != lag and now - last.at >= LAG_EVERY_S
    # Dagster hides a check without a run that is stored in the same second as a run's materialization.
    after_run = check is not None and bool(check.run_id)
    # Dagster's own "Never materialized" is right for a pipeline that never ran.
    if (changed or lag_is_due or after_run) and (current.state != status.NEVER_STARTED or last.values):
        yield materialization(pipeline, key, current.state, metadata)
    # Dagster shows a result from a run only until the next materialization, and one without a run until it is replaced.
    shown = check.evaluation if check is not None and not check.run_id else None
    if shown is None or shown.description != fields["description"]:
        yield dg.AssetCheckEvaluation(asset_key=key, **fields)
