"""A pipeline's state and lag as its job asset shows them: metadata of a materialization, and the check `running`.

Dagster's asset page shows the latest materialization and its graph shows check results, so the state goes into both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import dagster as dg

from ops.dagster import markdown
from ops.dagster.deployed import Deployed
from ops.dagster.lag import Batches, measure_lags
from ops.dagster.runs import PIPELINE_TAG, RECOVER_JOB, UNFINISHED
from ops.drivers import control
from ops.drivers.restarts import Restarts
from ops.mailbox.group import read_group
from ops.observability.runbooks import pointer
from pipelines.config.settings import Settings
from pipelines.metastore import registry as desired
from pipelines.metastore.registry import Registry

CHECK = "running"
STATE, DETAIL, LAG = "state", "detail", "lag"
REVISION, RUNNING_REVISION = "revision", "running revision"
RUNNING, STARTING, RECOVERING = "running", "starting", "recovering"
STOPPING, STOPPED, FAILED, NEVER_STARTED = "stopping", "stopped", "failed", "never started"


@dataclass(frozen=True)
class Status:
    """A pipeline's status. `lag` is in source offsets, or the reason why it is unknown.

    `detail` changes only when the situation does. `revision` is that of the deployed code, and `running_revision` that
    of the live driver, which is older during a replacement. `agent` is the one that runs that driver.
    """

    state: str
    detail: str
    lag: int | str
    spark_url: str | None = None
    revision: int = 1
    running_revision: int | None = None
    agent: str | None = None

    def metadata(self) -> dict[str, Any]:
        """The metadata of the job asset's materialization."""
        metadata: dict[str, Any] = {STATE: self.state, DETAIL: self.detail}
        metadata[LAG if isinstance(self.lag, int) else "lag is unknown"] = self.lag
        metadata[REVISION] = self.revision
        if self.running_revision is not None:
            metadata[RUNNING_REVISION] = self.running_revision
        if self.agent:
            metadata["agent"] = self.agent
        if self.spark_url:
            metadata["Spark UI"] = dg.MetadataValue.url(self.spark_url)
        if self.state == FAILED:
            metadata["runbook"] = pointer("RollforwardDriverDown")
        return metadata

    def check(self) -> dict[str, Any]:
        """The result fields of the Dagster asset check `running`.

        It passes while the pipeline is running or finished, is an error if it has failed, and is a warning otherwise.
        """
        return {
            "check_name": CHECK,
            "passed": self.state in (RUNNING, desired.FINISHED),
            "severity": dg.AssetCheckSeverity.ERROR if self.state == FAILED else dg.AssetCheckSeverity.WARN,
            "description": markdown.text(f"{self.state.capitalize()}. {self.detail}"),
            "metadata": {STATE: dg.MetadataValue.text(self.state)},
        }


def statuses(
    settings: Settings,
    registry: Registry,
    instance: dg.DagsterInstance,
    pipelines: Sequence[Deployed],
    batches: Batches,
) -> Mapping[str, Status]:
    """The status of each pipeline that is still deployed."""
    lags = measure_lags(settings, pipelines, batches)
    recoveries = instance.get_runs(dg.RunsFilter(job_name=RECOVER_JOB, statuses=UNFINISHED))
    recovering = {run.tags.get(PIPELINE_TAG) for run in recoveries}
    restarts = Restarts(registry.engine).unreported().values()
    recovering |= {latest.pipeline for *_, latest in restarts if latest.ended_at is None}
    found = control.statuses(registry, {pipeline.name: pipeline.deployed_at for pipeline in pipelines})
    agents = read_group(registry, settings.agent)
    revisions = {pipeline.name: pipeline.revision for pipeline in pipelines}
    pending = {pipeline.name: pipeline.pending.text for pipeline in pipelines if pipeline.pending}
    return {
        name: Status(
            *_state(
                seen, recovering=name in recovering, agent_down=agents.problem(name), pending=pending.get(name, "")
            ),
            lags[name],
            seen.spark_url,
            revisions[name],
            driver.revision if driver is not None and seen.alive else None,
            seen.agent if seen.alive else None,
        )
        for name, (seen, driver) in found.items()
    }


def _state(
    seen: control.PipelineStatus, *, recovering: bool, agent_down: str = "", pending: str = ""
) -> tuple[str, str]:
    error = f" Last error: {seen.error}" if seen.error else ""
    if seen.desired != desired.RUNNING:
        if pending:
            return STOPPING if seen.alive else STOPPED, pending
        if seen.alive:
            return STOPPING, "The driver is finishing its batch."
        if seen.state == desired.FINISHED:
            return desired.FINISHED, "The script has ended. Materialize the job asset to run it again."
        if seen.state == NEVER_STARTED:
            return NEVER_STARTED, "Materialize the job asset to start it."
        return STOPPED, f"Materialize the job asset to start it again.{error}"
    if seen.state == RUNNING and not seen.needs_recovery:
        where = f", under {seen.where}" if seen.where else ""
        return RUNNING, f"The driver has pid {seen.pid}{where}.{error}"
    if agent_down and (seen.needs_recovery or not seen.alive):
        return FAILED, f"No driver can be started: {agent_down}. Start `rollforward agent`.{error}"
    if recovering:
        return RECOVERING, "The driver is being restarted, and its stores are being restored."
    if seen.state == "fenced":
        return FAILED, "Another driver took over this pipeline. Stop that driver, then start the pipeline again."
    if seen.needs_recovery:
        what = "stopped sending heartbeats" if seen.alive else "failed" if seen.state == FAILED else "died"
        return FAILED, f"The driver {what}.{error}"
    if seen.state == RECOVERING:
        return RECOVERING, "The driver is restoring its stores."
    if seen.state == STOPPING:
        return STOPPING, "The driver is finishing its batch."
    return STARTING, "The driver is starting." if seen.alive else "Waiting for a driver to be started."
