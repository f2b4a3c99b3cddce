"""Restarts a pipeline from its last commit, and waits until it makes progress."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ops.actions.recovery_plans import UNRECOVERABLE, plans_of
from ops.drivers import control
from ops.drivers.claims import LAUNCHES, observe
from ops.drivers.recovery_outcome import Outcome, is_working, outcome_of
from ops.drivers.supervision import Situation
from ops.machine.environment import Progress
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import set_desired_state
from pipelines.metastore.registry import RUNNING, PipelineDefinition, Registry
from statestore.errors import RollforwardError
from statestore.runtime.clock import Deadline

_POLL_S = 0.5


class NotRecovered(RollforwardError):
    """The pipeline has not made progress since its failure."""


@dataclass(frozen=True)
class Recovery:
    """What `recover` has done. `pid` is None if a task cannot be restored. `tasks` are the recoveries that have run."""

    pipeline: str
    pid: int | None
    relaunched: bool
    cause: str | None
    plans: list[dict[str, Any]]
    tasks: list[dict[str, Any]]

    @property
    def lost(self) -> list[str]:
        """The tasks whose committed state cannot be restored."""
        return _lost(self.plans)


def plans_if_down(
    settings: Settings, registry: Registry, pipeline: str, on_progress: Progress
) -> list[dict[str, Any]] | None:
    """Each task's recovery plan; None if the driver is healthy and the pipeline is marked as running."""
    seen = control.status(registry, pipeline)
    if seen.desired == RUNNING and control.is_up(seen):
        return None
    return plans_of(registry.pipeline(pipeline), settings, on_progress)


def recover(
    settings: Settings, registry: Registry, pipeline: str, plans: list[dict[str, Any]], on_progress: Progress
) -> Recovery:
    """Start a driver, unless a healthy one runs or one of these plans has no strategy."""
    since, pid = time.time(), None
    if not _lost(plans):
        # Only after the tasks are known to be recoverable, because Dagster may then start the driver.
        set_desired_state(pipeline, RUNNING, settings, registry)
    before = control.status(registry, pipeline)
    if not _lost(plans):
        if before.needs_recovery:
            on_progress("driver", before.needs_recovery)
        pid = control.launch(settings, registry, pipeline, on_progress=on_progress)
    tasks = sorted((row.plan for row in registry.recoveries(pipeline, since=since)), key=lambda plan: str(plan["task"]))
    return Recovery(pipeline, pid, pid not in (None, before.pid), before.needs_recovery or None, plans, tasks)


def _lost(plans: list[dict[str, Any]]) -> list[str]:
    return [plan["task"] for plan in plans if plan["way"] == UNRECOVERABLE]


def situation_of(settings: Settings, registry: Registry, row: PipelineDefinition) -> Situation:
    """The pipeline's driver and restarts now. Raises `NotRecovered` if it was dropped."""
    situation = observe(settings, registry, {row.name: row.deployed_at}).get(row.name)
    if situation is None:
        raise NotRecovered(f"{row.name} was dropped")
    return situation


def await_progress(
    settings: Settings,
    registry: Registry,
    row: PipelineDefinition,
    *,
    timeout_s: float,
    on_wait: Callable[[], None],
    failed_at: Callable[[], float | None] = lambda: None,
) -> Situation:
    """Wait until every query has made progress, and return the situation then. Raises `NotRecovered` if one fails.

    `timeout_s` limits a wait during which the driver is not working. `failed_at` is as for `outcome_of`.
    """
    deadline = Deadline(timeout_s)
    first = situation = situation_of(settings, registry, row)
    while (outcome := outcome_of(situation, failed_at())) is Outcome.PENDING:
        # A failed driver may be replaced between two polls.
        if _launch_id(situation) > _launch_id(first):
            break
        if situation is first:
            on_wait()
        if is_working(situation):
            deadline.restart()
        elif deadline.has_passed:
            raise NotRecovered(f"{row.name} has not recovered within {timeout_s:.0f} s")
        time.sleep(_POLL_S)
        situation = situation_of(settings, registry, row)
    if outcome is not Outcome.RECOVERED:
        raise NotRecovered(f"{row.name} has not recovered")
    return situation


def _launch_id(situation: Situation) -> int:
    claim = situation.latest
    return claim.id if claim is not None and claim.action in LAUNCHES else 0
