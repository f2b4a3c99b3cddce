"""The jobs that start, stop and recover a pipeline. Sensors request them, and users launch them from the launchpad.

Each is a single op in the run's own process, which starts within two seconds. Drivers are detached, so terminating a
run never stops a driver. All three jobs are safe to repeat.
"""

import logging
import time
from collections.abc import Collection
from typing import Any

import dagster as dg
from pydantic import Field

from ops.dagster.deployed import current
from ops.dagster.failure import as_dagster_failure
from ops.dagster.recovery import StartupLogger, recover, report_restarts, spark_page
from ops.dagster.recovery_watch import RecoveryWatch
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import LAUNCH_JOB, PRIORITIES, RECOVER_JOB, STOP_JOB, tag_preview, tag_run
from ops.drivers import control
from ops.drivers.claims import LAUNCHES, carrying_out, claim_for_run
from ops.drivers.restarts import Action
from ops.drivers.supervision import STOP_GRACE_S, Observer
from ops.machine.environment import settings_now
from pipelines.metastore.embedded import refresh, set_desired_state
from pipelines.metastore.registry import RUNNING, STOPPED, Registry
from statestore.errors import InvalidInput
from statestore.runtime.clock import Deadline

LAUNCH_OP, STOP_OP, RECOVER_OP = "launch", "stop", "recover"
_TAGS = {"rollforward/managed": "true", "dagster/max_retries": "0"}
# A start may include a long restore.
_RUNTIME_MAX_S = {LAUNCH_JOB: 86_400, RECOVER_JOB: 86_400, STOP_JOB: 3600}
START_TIMEOUT = "Seconds to wait until the driver is running. A restore of its stores that advances extends the wait."
_POLL_S = 2.0
_LINKED = "The pipeline's job asset links here with the configuration filled in."


class PipelineConfig(dg.Config):
    """Options that the start, stop and recover jobs share."""

    pipeline: str = Field(description="Name of a deployed pipeline.")
    reason: str = Field(default="", description="A note for the run's log.")
    only_if_desired: bool = Field(
        default=False, description="Do nothing if the pipeline's desired state has changed since. Sensors set this."
    )


class LaunchConfig(PipelineConfig):
    """Options of the job that starts a pipeline."""

    timeout_s: float = Field(default=900.0, description=START_TIMEOUT)
    rescale_wait_s: float = Field(
        default=0.0, description="Seconds to wait for a rescale, which a start cancels. Start schedules set this."
    )
    waits_for_undo: bool = Field(
        default=False, description="Fail if it was stopped for the preview of an undo. Start schedules set this."
    )


class StopConfig(PipelineConfig):
    """Options of the job that stops a pipeline."""

    timeout_s: float = Field(
        default=60.0, description="Seconds to wait for the current batch before the driver is killed."
    )


class RecoverConfig(PipelineConfig):
    """Options of the job that recovers a pipeline."""

    dry_run: bool = Field(default=False, description="Only show the diagnosis and the recovery plan.")
    timeout_s: float = Field(default=900.0, description=START_TIMEOUT)
    restart_if_older_than: float = Field(
        default=0.0,
        description="Also restart a healthy driver that started before this Unix time. 0 never does.",
    )
    detected_at: float = Field(default=0.0, description="Unix time at which the failure was detected. 0 means now.")
    report_only: bool = Field(
        default=False, description="Only report the restarts that an agent or the watcher has made. Sensors set this."
    )


@dg.op(name=LAUNCH_OP, description="Starts the pipeline's driver as a separate process and waits until it is running.")
def launch(context: dg.OpExecutionContext, config: LaunchConfig) -> dict[str, Any]:
    """Set the pipeline's desired state to running, and start its driver unless one is already running."""
    tag_run(context, config.pipeline)
    with as_dagster_failure(), current(settings_now()) as registry:
        desired = registry.pipeline(config.pipeline).desired
        if config.only_if_desired and desired != RUNNING:
            context.log.info(f"Skipped: {config.pipeline} was stopped after this run was requested")
            return {"pipeline": config.pipeline, "skipped": True}
        if config.waits_for_undo and registry.pipeline(config.pipeline).awaits_undo:
            hint = "confirm that preview, or start the pipeline yourself"
            raise InvalidInput("the pipeline is stopped for an undo", pipeline=config.pipeline, hint=hint)
        require_lasting_machine(context.instance)
        context.log.info(f"Starting {config.pipeline}: {config.reason or 'requested manually'}")
        claim = None
        if not config.only_if_desired:
            _await_rescale(context.log, registry, config.pipeline, config.rescale_wait_s)
            set_desired_state(config.pipeline, RUNNING, settings_now(), registry)
        elif (claim := _claim(context.log, registry, config, LAUNCHES)) is None:
            return {"pipeline": config.pipeline, "skipped": True}
        watch = RecoveryWatch(context, settings_now(), registry, registry.pipeline(config.pipeline), config.timeout_s)
        with watch.reporting_failure(), carrying_out(settings_now(), registry, claim):
            pid = start_driver(context.log, registry, config.pipeline, timeout_s=config.timeout_s)
        context.add_output_metadata({"driver pid": pid, **spark_page(registry, config.pipeline)})
        return {"pipeline": config.pipeline, "pid": pid}


def _claim(
    log: logging.Logger, registry: Registry, config: LaunchConfig | StopConfig, actions: Collection[Action]
) -> int | None:
    """Claim the action of a sensor's run. Returns None if it is no longer due, as when an agent was faster."""
    # The sensor has waited before it requested the run.
    observer = Observer(seen_s=STOP_GRACE_S)
    claim, why = claim_for_run(settings_now(), registry, config.pipeline, actions, observer, timeout_s=config.timeout_s)
    if claim is None:
        log.info(f"Skipped: {config.pipeline} {why}")
    return claim


def _await_rescale(log: logging.Logger, registry: Registry, pipeline: str, timeout_s: float) -> None:
    """Wait for a rescale or an import to end. There is a timeout, because its command may have been killed."""
    deadline = Deadline(timeout_s)
    if timeout_s and registry.pipeline(pipeline).next_queries:
        log.info(f"Waiting up to {timeout_s:.0f} s for the rescale or import of {pipeline} to end")
    while registry.pipeline(pipeline).next_queries:
        if deadline.has_passed:
            log.warning(f"This start cancels the unfinished rescale or import of {pipeline}")
            return
        time.sleep(_POLL_S)
        refresh(settings_now())


def start_driver(log: logging.Logger, registry: Registry, pipeline: str, *, timeout_s: float) -> int:
    """Start the pipeline's driver process unless it is running, and log its startup progress. Returns its pid."""
    watcher = StartupLogger(log.info, registry, pipeline)
    pid = control.launch(settings_now(), registry, pipeline, timeout_s=timeout_s, on_progress=watcher)
    watcher.poll()
    log.info(f"{pipeline} is running; its driver has pid {pid}")
    return pid


@dg.op(name=STOP_OP, description="Stops the pipeline's driver after its current batch.")
def stop(context: dg.OpExecutionContext, config: StopConfig) -> dict[str, Any]:
    """Set the pipeline's desired state to stopped, and stop its driver.

    A driver that does not exit in time is killed, which loses no data.
    """
    tag_run(context, config.pipeline)
    with as_dagster_failure(), current(settings_now()) as registry:
        desired = registry.pipeline(config.pipeline).desired
        if config.only_if_desired and desired != STOPPED:
            context.log.info(f"Skipped: {config.pipeline} was started again after this run was requested")
            return {"pipeline": config.pipeline, "skipped": True}
        context.log.info(f"Stopping {config.pipeline}: {config.reason or 'requested manually'}")
        claim = None
        if not config.only_if_desired:
            set_desired_state(config.pipeline, STOPPED, settings_now(), registry)
        elif (claim := _claim(context.log, registry, config, [Action.STOP])) is None:
            return {"pipeline": config.pipeline, "was_running": False}
        with carrying_out(settings_now(), registry, claim):
            was_running = control.end_running(settings_now(), registry, config.pipeline, timeout_s=config.timeout_s)
        context.log.info("The driver has stopped" if was_running else "No driver was running")
        return {"pipeline": config.pipeline, "was_running": was_running}


@dg.op(name=RECOVER_OP, description="Replaces a failed driver and reports how each task restored its store.")
def recover_op(context: dg.OpExecutionContext, config: RecoverConfig) -> dict[str, Any]:
    """Diagnose the pipeline and replace its failed driver. `ops.dagster.recovery` has the steps."""
    tag_run(context, config.pipeline)
    if config.dry_run:
        tag_preview(context, config.pipeline)
    with as_dagster_failure():
        if config.report_only:
            return report_restarts(context, config.pipeline, reason=config.reason, timeout_s=config.timeout_s)
        return recover(
            context,
            config.pipeline,
            reason=config.reason,
            detected_at=config.detected_at,
            timeout_s=config.timeout_s,
            only_if_desired=config.only_if_desired,
            dry_run=config.dry_run,
            restart_if_older_than=config.restart_if_older_than,
        )


def _tags(job: str) -> dict[str, str]:
    return {**_TAGS, "dagster/priority": str(PRIORITIES[job]), "dagster/max_runtime": str(_RUNTIME_MAX_S[job])}


@dg.job(
    executor_def=dg.in_process_executor,
    tags=_tags(LAUNCH_JOB),
    description="Starts a pipeline. Materializing the pipeline's job asset does the same without configuration.",
)
def launch_pipeline() -> None:
    """The Dagster job that starts one pipeline."""
    launch()


@dg.job(executor_def=dg.in_process_executor, tags=_tags(STOP_JOB), description=f"Stops a pipeline. {_LINKED}")
def stop_pipeline() -> None:
    """The Dagster job that stops one pipeline."""
    stop()


@dg.job(executor_def=dg.in_process_executor, tags=_tags(RECOVER_JOB), description=f"Recovers a pipeline. {_LINKED}")
def recover_pipeline() -> None:
    """The Dagster job that replaces one pipeline's failed driver."""
    recover_op()


JOBS = [launch_pipeline, stop_pipeline, recover_pipeline]
