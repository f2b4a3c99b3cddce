"""Decides which run a pipeline needs, from its desired and observed states. Pure functions, with no I/O.

    desired   observed                              job
    running   never started, or stopped             launch_pipeline
    running   dead, failed, or heartbeat stale      recover_pipeline
    running   fenced by another driver              none: the two drivers would keep fencing each other
    stopped   alive for longer than STOP_GRACE_S    stop_pipeline
    any       restarted by an agent or the watcher  recover_pipeline, which only reports that

An incident is one such mismatch for one driver process. It gets one run, and another only if the mismatch remains after
that run. Runs back off exponentially from BACKOFF_FIRST_S to BACKOFF_MAX_S, until a driver has run for STEADY_S.

After RUNS_MAX runs, recoveries stop, unless the cause is an outage of Kafka, object storage or the store servers. An
operator then fixes the cause and runs recover_pipeline, or stops and starts the pipeline. The count is reset once a
driver is steady, the pipeline is stopped, or another pipeline is deployed under its name. The restarts of
agents and the watcher count as runs (`ops.drivers.restarts`).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum

from ops.drivers.control import PipelineStatus
from ops.drivers.restarts import STEADY_S, RestartRow, backoff_s, is_given_up
from ops.observability.runbooks import pointer
from pipelines.metastore.registry import RUNNING, DriverRow

STOP_GRACE_S = 60.0
# A batch is reported as poisoned after this many consecutive drivers have failed on it.
POISONED = 3
_FAILED_BATCH = re.compile(r"batch failed query=`([^`]*)` batch=`(\d+)`")


class Action(Enum):
    """The Dagster job that brings a pipeline to its desired state: launch, recover or stop. The value is its name."""

    LAUNCH = "launch_pipeline"
    RECOVER = "recover_pipeline"
    STOP = "stop_pipeline"


@dataclass(frozen=True)
class Incident:
    """A mismatch between a pipeline's desired and observed states, which needs a Dagster run to fix it.

    `key` stays the same for the same action on the same driver process. With `is_handled`, an agent or the local stack's
    watcher has already acted, and the run only reports that.
    """

    action: Action
    key: str
    reason: str
    is_handled: bool = False


@dataclass(frozen=True)
class SensorState:
    """What the Dagster sensor that starts, recovers and stops drivers keeps in its cursor for one pipeline.

    `runs` counts the Dagster runs since a driver last stayed up for `STEADY_S`. `tries` counts those for `incident`,
    the key of the latest mismatch between desired and observed state. `run_seen_at` is when the last run was requested
    or seen in progress. `stopping_since` is when a driver was first seen that should be stopped. `failed_batch` is the
    batch on which the latest driver failed, and `batch_failures` the number of consecutive drivers that did.
    `deployed_at` identifies the deployment that all this applies to, and is 0.0 if unknown. `restarted_at` is the time of
    the latest restart by an agent or the watcher for which a run was requested.
    """

    incident: str = ""
    tries: int = 0
    runs: int = 0
    run_seen_at: float = 0.0
    stopping_since: float | None = None
    failed_batch: str = ""
    batch_failures: int = 0
    deployed_at: float = 0.0
    restarted_at: float = 0.0


@dataclass(frozen=True)
class Decision:
    """The outcome of one Dagster sensor tick for one pipeline.

    `incident` is the mismatch between desired and observed state to request a run for, or None for no run. `text`
    explains the decision, and `memory` is the sensor's state for the next tick.
    """

    incident: Incident | None
    run_key: str
    text: str
    memory: SensorState


def find_incident(
    status: PipelineStatus, driver: DriverRow | None, deployed_at: float, *, stopping_s: float
) -> Incident | None:
    """Compare a pipeline's desired and observed states. Returns the start, recovery or stop that it needs, or None.

    The module docstring has the rules. `stopping_s` is how long a driver that should be stopped has been seen alive.
    """
    name = status.pipeline
    process = f"{name}-{deployed_at}" if driver is None else f"{name}-{driver.pid}-{driver.started_at}"
    if status.desired != RUNNING:
        if status.alive and stopping_s >= STOP_GRACE_S:
            return Incident(Action.STOP, f"stop-{process}", f"should have stopped {stopping_s:.0f} s ago")
        return None
    if status.needs_recovery:
        return Incident(Action.RECOVER, f"recover-{process}", status.needs_recovery)
    if driver is None:
        return Incident(Action.LAUNCH, f"launch-{process}", "was never started")
    if driver.state in ("stopped", "finished") and not status.alive:
        return Incident(Action.LAUNCH, f"launch-{process}", f"driver {driver.pid} has stopped but should be running")
    return None


def decide(
    status: PipelineStatus,
    driver: DriverRow | None,
    deployed_at: float,
    memory: SensorState,
    *,
    now: float,
    busy: str = "",
    restarts: Sequence[RestartRow] = (),
) -> Decision:
    """Decide whether to request a Dagster run now that launches, recovers or stops the pipeline.

    `busy` describes any other work in progress on the pipeline. If it is set, no run is requested. `restarts` are
    those by an agent or the watcher that no run has reported yet.
    """
    memory = _observed(status, driver, _of_deployment(memory, deployed_at), now)
    stopping_s = 0.0 if memory.stopping_since is None else now - memory.stopping_since
    incident = find_incident(status, driver, deployed_at, stopping_s=stopping_s)
    if busy:
        return Decision(None, "", busy, replace(memory, run_seen_at=now))
    if new := [restart for restart in restarts if restart.detected_at > memory.restarted_at]:
        return _report(new, memory, now)
    if incident is None:
        return Decision(None, "", _nothing_due(status, stopping_s), memory)
    if incident.action is Action.RECOVER and is_given_up(memory.runs, incident.reason):
        return Decision(None, "", _exhausted_text(incident, memory), memory)
    wait_s = memory.run_seen_at + backoff_s(memory.runs) - now
    if memory.runs and wait_s > 0:
        text = f"{incident.reason}; runs so far: {memory.runs}, the next in {wait_s:.0f} s"
        return Decision(None, "", text, memory)
    tries = memory.tries + 1 if incident.key == memory.incident else 1
    run_key = incident.key if tries == 1 else f"{incident.key}-try-{tries}"
    if tries == 1:
        memory = _failed(memory, "" if driver is None else driver.error)
    if memory.batch_failures >= POISONED:
        incident = replace(incident, reason=f"{incident.reason}; {_poisoned(memory)}")
    requested = replace(memory, incident=incident.key, tries=tries, runs=memory.runs + 1, run_seen_at=now)
    return Decision(incident, run_key, incident.reason, requested)


def _report(restarts: Sequence[RestartRow], memory: SensorState, now: float) -> Decision:
    """Request the run that reports these restarts by an agent or the watcher, and count them as the sensor's own."""
    for restart in restarts:
        if restart.counts:
            memory = replace(_failed(memory, restart.cause), runs=max(memory.runs, restart.attempt))
    last = restarts[-1]
    reason = last.cause if memory.batch_failures < POISONED else f"{last.cause}; {_poisoned(memory)}"
    incident = Incident(Action.RECOVER, f"restart-{last.pipeline}-{last.detected_at}", reason, is_handled=True)
    memory = replace(memory, restarted_at=max(restart.detected_at for restart in restarts), run_seen_at=now)
    return Decision(incident, incident.key, f"was restarted by {last.actor}: {reason}", memory)


def _of_deployment(memory: SensorState, deployed_at: float) -> SensorState:
    """The sensor's state for this deployment: a fresh one if the stored one is of an earlier pipeline of the same
    name.
    """
    known = memory.deployed_at in (0.0, deployed_at)
    return replace(memory if known else SensorState(), deployed_at=deployed_at)


def _failed(memory: SensorState, error: str) -> SensorState:
    """Return the sensor's state with the batch that a driver's error names, and how many drivers in a row failed on it."""
    found = _FAILED_BATCH.search(error)
    if found is None:
        return replace(memory, failed_batch="", batch_failures=0)
    batch = f"{found[1]}/{found[2]}"
    return replace(
        memory, failed_batch=batch, batch_failures=memory.batch_failures + 1 if batch == memory.failed_batch else 1
    )


def _poisoned(memory: SensorState) -> str:
    query, _, batch = memory.failed_batch.partition("/")
    return f"batch {batch} of query {query} is poisoned: {memory.batch_failures} drivers in a row failed on it"


def _exhausted_text(incident: Incident, memory: SensorState) -> str:
    poison = f"; {_poisoned(memory)}" if memory.batch_failures >= POISONED else ""
    return (
        f"is given up after {memory.runs} recoveries that did not last a minute: {incident.reason}{poison}. "
        f"Fix the cause (see `{pointer('GivenUp')}`), then run recover_pipeline"
    )


def _observed(status: PipelineStatus, driver: DriverRow | None, memory: SensorState, now: float) -> SensorState:
    """Update the sensor's state with the pipeline's current status.

    A steady driver or a stopped pipeline resets the failure counts.
    """
    undesired = status.alive and status.desired != RUNNING
    since = (now if memory.stopping_since is None else memory.stopping_since) if undesired else None
    memory = replace(memory, stopping_since=since)
    runs_well = status.alive and status.state == "running" and not status.needs_recovery
    steady = driver is not None and runs_well and now - driver.started_at >= STEADY_S
    at_rest = status.desired != RUNNING and not status.alive
    return replace(memory, runs=0, failed_batch="", batch_failures=0) if steady or at_rest else memory


def _nothing_due(status: PipelineStatus, stopping_s: float) -> str:
    if status.desired != RUNNING:
        return f"has been stopping for {stopping_s:.0f} s" if status.alive else "is stopped, as desired"
    if status.state == "fenced":
        return "was fenced: another driver owns it. Stop that driver, then run launch_pipeline"
    if status.state != "running":
        return f"is {status.state}"
    return f"is running, {status.lag} offsets behind"
