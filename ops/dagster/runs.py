"""Tags the runs that work on a pipeline, and finds those that are really still in progress.

A run is tagged with its pipeline and, once it executes, with its worker process. If the worker and the code server die
together, Dagster shows the run as started forever. This module marks such a run as failed, so that it blocks nothing.
"""

import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import dagster as dg
import psutil
from dagster import DagsterRunStatus as Status

from pipelines.host.processes import runs, started_of

PIPELINE_TAG = "rollforward/pipeline"
WORKER_TAG = "rollforward/worker"
# A run with this tag and no worker does not count as work on its pipeline, so it delays no recovery.
PREVIEW_TAG = "rollforward/preview"
LAUNCH_JOB, STOP_JOB, RECOVER_JOB = "launch_pipeline", "stop_pipeline", "recover_pipeline"
# In a Dagster with a run queue, these start before runs of the default priority, 0.
PRIORITIES = {RECOVER_JOB: 10, LAUNCH_JOB: 5, STOP_JOB: 5}
# How long a run without a worker counts as in progress. The process that launched it may have died.
UNSTARTED_MAX_S = 300.0
UNFINISHED = [Status.NOT_STARTED, Status.QUEUED, Status.STARTING, Status.STARTED, Status.CANCELING]


class Runs(Protocol):
    """The runs of a Dagster: this one, or that of a user's component."""

    def in_progress(self) -> dict[str, dg.DagsterRun]:
        """A run in progress of each pipeline that has one."""

    def tagged(self, tag: str, value: str) -> dg.RunRecord | None:
        """A run with this tag, if there is one."""

    def find(self, run_id: str) -> dg.RunRecord | None:
        """The run with this id; None if it was deleted, or belongs to another Dagster."""


@dataclass(frozen=True)
class InstanceRuns:
    """The `Runs` of the Dagster that runs this code."""

    instance: dg.DagsterInstance

    def in_progress(self) -> dict[str, dg.DagsterRun]:
        return runs_in_progress(self.instance, now=time.time())

    def tagged(self, tag: str, value: str) -> dg.RunRecord | None:
        return next(iter(self.instance.get_run_records(dg.RunsFilter(tags={tag: value}), limit=1)), None)

    def find(self, run_id: str) -> dg.RunRecord | None:
        return self.instance.get_run_record_by_id(run_id)


def tag_run(context: dg.OpExecutionContext, pipeline: str) -> None:
    """Tag the run with the pipeline and with this process as its worker."""
    context.instance.add_run_tags(context.run_id, {PIPELINE_TAG: pipeline, WORKER_TAG: _this_process()})


def tag_preview(context: dg.OpExecutionContext, pipeline: str, effect: str = "changes nothing") -> None:
    """Tag the run as a preview for the pipeline, which Dagster's list of runs then shows."""
    context.instance.add_run_tags(context.run_id, {PIPELINE_TAG: pipeline, PREVIEW_TAG: effect})


def progress_log(context: dg.OpExecutionContext) -> Callable[[str, str], None]:
    """A function of (step, detail) that writes progress to the run's log, without repeating a line."""
    last = ""

    def on_progress(step: str, detail: str) -> None:
        nonlocal last
        if last != (text := f"{step}: {detail}"):
            last = text
            context.log.info(text)

    return on_progress


def run_in_progress(instance: dg.DagsterInstance, pipeline: str, *, now: float | None = None) -> dg.DagsterRun | None:
    """The pipeline's newest run in progress, or None. Also marks runs whose worker has died as failed."""
    moment = time.time() if now is None else now
    wanted = dg.RunsFilter(tags={PIPELINE_TAG: pipeline}, statuses=UNFINISHED)
    for record in instance.get_run_records(wanted, limit=20):
        run, worker = record.dagster_run, record.dagster_run.tags.get(WORKER_TAG)
        if PREVIEW_TAG in run.tags and worker is None:
            continue
        if worker is not None and not may_be_alive(worker):
            instance.report_run_failed(
                run, message=f"The run's process ({worker}) died. A driver that it started keeps running."
            )
        elif worker is not None or is_waiting(record, moment):
            return run
    return None


def is_waiting(record: dg.RunRecord, now: float) -> bool:
    """Whether a Dagster run that has no worker process yet is still expected to start.

    A queued run that starts, stops or recovers a pipeline always is, because a new run would only queue after it.
    Any other run times out, so that it cannot block a recovery forever.
    """
    run = record.dagster_run
    if run.status is Status.QUEUED and run.job_name in PRIORITIES:
        return True
    return now - record.update_timestamp.timestamp() < UNSTARTED_MAX_S


def runs_in_progress(instance: dg.DagsterInstance, *, now: float) -> dict[str, dg.DagsterRun]:
    """Each pipeline's newest Dagster run in progress, by pipeline name.

    Needs only one query if no run is unfinished.
    """
    if not instance.get_runs_count(dg.RunsFilter(statuses=UNFINISHED)):
        return {}
    records = instance.get_run_records(dg.RunsFilter(statuses=UNFINISHED), limit=1000)
    names = {record.dagster_run.tags.get(PIPELINE_TAG) for record in records} - {None}
    found = {name: run_in_progress(instance, name, now=now) for name in names if name}
    return {name: run for name, run in found.items() if run is not None}


def _this_process() -> str:
    return f"{socket.gethostname()}/{os.getpid()}/{started_of(os.getpid()):.2f}"


def may_be_alive(worker: str) -> bool:
    """Whether a Dagster run's worker process may be alive. False only if it ran on this host and is gone."""
    try:
        host, pid, created = worker.rsplit("/", 2)
        if host != socket.gethostname():
            return True
        return runs(int(pid), float(created))
    except ValueError, psutil.AccessDenied:
        return True
