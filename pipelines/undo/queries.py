"""One interface for rewinding a pipeline's queries, whether they run on the engine or on Spark."""

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from pipelines.admin.past_commit import Progress
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedStage, deployed_chains, log_of
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.sink import SQL_SINK
from pipelines.reads.as_of import point_store
from pipelines.reads.expressions import Spark
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import records_of, started_queries
from pipelines.tables.base import Mark
from pipelines.undo.backfills import backfill_refusal
from pipelines.undo.calls import Session, StoredRewind
from pipelines.undo.on_engine import EngineRewind
from pipelines.undo.on_spark import SparkRewind
from pipelines.undo.points import spark_point_store
from pipelines.undo.query_plan import QueryPlan
from pipelines.undo.rewindable import Rewindable
from pipelines.undo.sink_plan import Effect, SinkPlan
from statestore.errors import InvalidConfig, InvalidInput, Unavailable
from statestore.snapshots.points import PointEntry, PointStore, RestorePoint, storage_time_s

if TYPE_CHECKING:
    from pipelines.undo.found import FoundQuery


@dataclass(frozen=True)
class RewindableQuery:
    """A query of the definition `row`, whose code will replay. One on Spark has no `stages`."""

    settings: Settings
    registry: Registry
    row: PipelineDefinition
    name: str
    stages: list[DeployedStage]

    @classmethod
    def of(cls, settings: Settings, registry: Registry, row: PipelineDefinition, name: str) -> RewindableQuery:
        """The query with this name."""
        return cls(settings, registry, row, name, deployed_chains(row).get(name, []))

    @property
    def full_name(self) -> str:
        """Its name among all pipelines."""
        return f"{self.row.name}.{self.name}"

    @cached_property
    def _store(self) -> PointStore | None:
        if not self.stages:
            return spark_point_store(self.row, self.name, self.settings)
        # A revert that is only checked has created no topics.
        return point_store(self.stages[0], self.settings) if self.stages[0].batches_topic_id else None

    @cached_property
    def points(self) -> list[PointEntry]:
        """The points that no rewind has undone, oldest first. Raises `InvalidInput` if the query can have none."""
        return [] if self._store is None else [each for each in self._store.entries() if not each.is_undone]

    @cached_property
    def record(self) -> QueryRecord:
        """The record of a script's query."""
        return next(each for each in records_of(self.row) if each.name == self.name)

    def read(self, entry: PointEntry) -> RestorePoint:
        """Read one of the `points`."""
        assert self._store is not None
        return self._store.read(entry)

    def has_run(self) -> bool:
        """Whether it may have read or written anything."""
        if self.points:
            return True
        if not self.stages:
            return bool(self.registry.last_batches(self.row.name, self.name, limit=1))
        return self._store is not None and log_of(self.stages[0], self.settings).planned() is not None

    def rewindable(self, found: FoundQuery | None, *, removes_rows: bool, overwrites_rows: bool = False) -> Rewindable:
        """The checks of its engine. On Spark, all but the `refusal` need the query as `found` in its script."""
        if self.stages:
            return EngineRewind(
                self.stages,
                self.settings,
                self.registry,
                row=self.row,
                removes_rows=removes_rows,
                overwrites_rows=overwrites_rows,
            )
        return SparkRewind(self.row, self.name, self.settings, self.registry, removes_rows=removes_rows, found=found)

    def check_replay(self, point: RestorePoint, sink: SinkPlan, found: FoundQuery | None) -> QueryPlan:
        """What a rewind does to its input and its state. Raises the reason if it is not possible."""
        overwrites_rows = sink.effect is Effect.RESENT
        checked = self.rewindable(found, removes_rows=sink.removes_rows, overwrites_rows=overwrites_rows).check(point)
        if sink.removes_rows and (refusal := self.backfill_refusal(point)) is not None:
            raise refusal
        return QueryPlan(point, sink, checked.offsets_again, checked.backfills, checked.notes)

    def require_replayable(self, stored: StoredRewind, found: FoundQuery | None) -> None:
        """Raise the reason if input after the point is gone. The query may already be back there, wholly or in part."""
        if stored.awaits_removal:
            self.check_replay(stored.plan.point, stored.plan.sink, found)
        else:
            self.rewindable(found, removes_rows=False).require_input(stored.plan.point)

    def require_writable(self) -> None:
        """Raise the error of the storage that has its points, if that could not record a rewind. It must have some."""
        assert self._store is not None
        try:
            # It writes a lease beside the points.
            storage_time_s(self._store.objects, self.row.name)
        except (InvalidConfig, Unavailable) as error:
            message, hint = "the snapshot storage cannot be written", "make it writable, and repeat the command"
            raise type(error)(
                message, error=f"{error.message} {error.fields.get('error', '')}".strip(), hint=hint
            ) from error

    def backfill_refusal(self, point: RestorePoint) -> InvalidInput | None:
        """Why the rows that backfills have added since the point must not be removed, if there is a reason."""
        return backfill_refusal(self.settings, self.registry, self.row.name, self.record, point.at_ms)

    def restored_marks(self, plan: QueryPlan) -> list[tuple[str, Mark]]:
        """The location and the mark of each table or folder that the plan restores."""
        if plan.sink.tables or not plan.sink.removes_rows:
            return [(each.location, each.mark) for each in plan.sink.tables if each.mark is not None]
        return [(next(iter(self.record.outputs), ""), plan.sink.mark or plan.point.sink)]

    def apply(self, plan: QueryPlan, session: Session, spark: Spark, on_progress: Progress) -> None:
        """Take its state and offsets back, after its sink. This can be repeated until the query runs.

        spark: is called only to correct a SQL table that Arrow cannot compute.
        """
        settings, registry, removes_rows = self.settings, self.registry, plan.sink.removes_rows
        if self.stages:
            engine = EngineRewind(self.stages, settings, registry, row=self.row, spark=spark, removes_rows=removes_rows)
            engine.apply(plan.point, on_progress=on_progress)
        else:
            SparkRewind(self.row, self.name, settings, registry, removes_rows=removes_rows).apply(plan.point, session)


def queries_of(settings: Settings, registry: Registry, row: PipelineDefinition) -> dict[str, RewindableQuery]:
    """The pipeline's queries by name, without SQL sinks, which follow theirs. Raises `InvalidInput` without snapshots."""
    if settings.snapshot_config() is None:
        hint = "set snapshot_url; `rollforward recover --at` reaches as far back as Kafka's logs"
        raise InvalidInput("snapshots are turned off, so there are no restore points", hint=hint)
    chains = {name: stages for name, stages in deployed_chains(row).items() if stages[0].stage.kind != SQL_SINK}
    names = list(chains) if row.script is None else started_queries(row)
    return {name: RewindableQuery(settings, registry, row, name, chains.get(name, [])) for name in names}
