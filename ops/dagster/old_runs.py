"""Deletes old runs of the built-in schedules, and thins the sensors' events. Dagster would keep them forever.

Manual runs, runs started by alerts, and runs that start, recover or reset are kept as history.
"""

import time
from datetime import UTC, datetime, timedelta

import dagster as dg

from ops.dagster import (
    archive,
    backfill,
    backfill_schedules,
    check_sensor,
    dead_letters,
    drift,
    health,
    overview,
    status,
    verification,
)
from ops.dagster.deployed import displayable_pipelines, opened
from ops.dagster.maintenance import TAGS, WORK_JOBS, ClockConfig, scheduled_with_jitter, wait_s
from ops.dagster.partitions import results_of
from ops.machine.environment import settings_now

DELETE_OP, DELETE_JOB = "delete_runs", "delete_old_runs"
KEPT_DAYS = 7
_DELETES = f"Deletes scheduled maintenance and backfill runs after {KEPT_DAYS} days, and thins the old events of pipeline assets."
JOBS = (
    health.LOOK_JOB,
    health.VERIFY_JOB,
    drift.JOB,
    backfill_schedules.JOB,
    archive.JOB,
    DELETE_JOB,
    *(job.name for job in WORK_JOBS),
)
_CHECKS = (*check_sensor.CHECKS, status.CHECK, dead_letters.CHECK, backfill.CHECK, verification.VERIFICATION)


def delete_runs(instance: dg.DagsterInstance, *, before: datetime) -> int:
    """Delete finished scheduled runs created before `before`. Returns how many were deleted."""
    # Imported late, because it loads the client's component, which the definitions do not need.
    from rollforward.dagster import old_history

    return old_history.delete_runs(instance, {job: job for job in JOBS}, before=before)


@dg.op(name=DELETE_OP, description=_DELETES)
def delete_op(context: dg.OpExecutionContext, config: ClockConfig) -> int:
    """Delete old scheduled runs and downsample old asset events. Runs beyond the limit are left to the next run."""
    from rollforward.dagster import old_history

    time.sleep(wait_s(config.jitter_s, settings_now().service + context.op.name))
    count = delete_runs(context.instance, before=datetime.now(UTC) - timedelta(days=KEPT_DAYS))
    with opened(settings_now()) as registry:
        pipelines = displayable_pipelines(registry)
    keys = [
        overview.KEY,
        *(key for pipeline in pipelines for key in (*pipeline.outline.keys.all(), *pipeline.outline.target_keys)),
    ]
    keys += [result.key for pipeline in pipelines for result in results_of(pipeline, None)]
    checks = [dg.AssetCheckKey(key, name) for key in keys for name in _CHECKS]
    keys += [key for pipeline in pipelines for key in pipeline.outline.target_keys]
    events = old_history.thin_events(context.instance, keys, checks, now=datetime.now(UTC))
    context.log.info(f"Deleted {count} runs and {events} asset events")
    return count


@dg.job(
    name=DELETE_JOB,
    executor_def=dg.in_process_executor,
    tags=TAGS,
    description=_DELETES,
)
def delete_old_runs() -> None:
    """The Dagster job that deletes old scheduled runs and asset events."""
    delete_op()


SCHEDULE = scheduled_with_jitter(delete_old_runs, "30 2 * * *", DELETE_OP)
