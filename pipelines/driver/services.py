"""What all queries of one driver process share."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Protocol

from pipelines.config.settings import Settings
from pipelines.delivery.sql.runner import SqlSinkRunner
from pipelines.driver.cpu_budget import CpuBudget
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.driver.table_watch import TableWatch
from pipelines.engine.runners import Runner, runner_of
from pipelines.metrics.traces import NO_TRACES, Traces
from pipelines.plan.on_error import AUTO, DEAD_LETTER
from pipelines.plan.sink import SQL_SINK
from pipelines.plan.stage import Stage
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.on_error import on_error_of
from pipelines.spark.session import SparkStart
from statestore.kafka.admin import Admin
from statestore.snapshots.service import Snapshots


class StopPoint(Protocol):
    """The restore point of a stopped query."""

    @property
    def final_warning(self) -> str:
        """Why it was not stored; empty if it was."""

    def publish_last(self) -> None:
        """Store it, once the final snapshots exist."""


@dataclass(frozen=True)
class Services:
    """The settings, store servers, Spark and tracer of a driver. `masked` hides a script's secrets in a text.

    `is_first_revision` is true if the pipeline's code has never been replaced. `source_settings` reach the source
    topics if those are in another cluster, as in a comparison with Spark. Without `budget`, no query pauses for other
    pipelines. All stages share the connections of `admin`, if there is one.

    With `snapshots`, queries take restore points for the pipeline's `revision`. Each query that stops leaves a function in
    `stop_points`, which publishes its last point once the final snapshots exist. With `tables`, the summaries of
    the queries' tables are stored. `script` is the deployed one, unless the pipeline is SQL.
    """

    settings: Settings
    servers: StoreServers
    spark: SparkStart
    traces: Traces = NO_TRACES
    masked: Callable[[str], str] = str
    is_first_revision: bool = False
    source_settings: Settings | None = None
    budget: CpuBudget | None = None
    admin: Admin | None = None
    snapshots: Snapshots | None = None
    revision: int = 1
    stop_points: dict[str, StopPoint] = field(default_factory=dict)
    tables: TableWatch | None = None
    script: Script | None = None

    def input_settings(self, stage: Stage) -> Settings:
        """The settings with which the stage reads its input."""
        return self.settings if stage.upstream else self.source_settings or self.settings

    def with_defaults(self, stage: Stage) -> Stage:
        """The stage as it runs: the pipeline's `on_error` applies unless the plan has its own.

        The result may have another fingerprint, so it must not be stored.
        """
        default = DEAD_LETTER if self.is_auto_on_error(stage) else self._on_error
        return replace(stage, on_error=stage.on_error or default)

    def is_auto_on_error(self, stage: Stage) -> bool:
        """Whether `on_error` is `auto`. Code that uses a service then makes a dead letter only with `BadRecord`."""
        return not stage.on_error and self._on_error == AUTO

    @property
    def _on_error(self) -> str:
        return self.settings.on_error if self.script is None else on_error_of(self.script, self.settings)

    def runner_of(self, stage: Stage) -> Runner:
        """Create the runner that computes a stage's batches."""
        stage = self.with_defaults(stage)
        if stage.kind == SQL_SINK:
            return SqlSinkRunner(stage, self.settings)
        return runner_of(stage)
