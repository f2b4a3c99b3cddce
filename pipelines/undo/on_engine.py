"""Takes a query on the engine back to a restore point, whatever Kafka has compacted since.

It commits as `recover --at` does (`past_commit.py`), and rejects the same queries. Unlike that, it corrects the table of a
single-stage aggregation too, and can cross backfills.

The checks are apart from the commit, because the caller restores the sink between them, and must then be able to finish.
"""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import cached_property

from pipelines.admin.aggregation_corrections import AggregationTable
from pipelines.admin.past_commit import Progress, Rewound, commit_past_batch, require_can_go_back
from pipelines.admin.replay_input.ends import (
    ReplayEnds,
    expires_duplicates,
    is_cut_unevenly,
    replay_ends,
    undone_points,
)
from pipelines.admin.replay_input.query import QueryInputs, offsets_again
from pipelines.admin.replay_input.start import ReplayStart
from pipelines.admin.stages import QueryRewrite, StageState
from pipelines.config.settings import Settings
from pipelines.engine.flow.table import stored_table
from pipelines.metastore.deploy import DeployedStage
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.replay import Cause, ReplayVerdict
from pipelines.plan.stage import SCRIPT
from pipelines.plan.subscriptions import Subscriptions
from pipelines.reads.as_of import PastVersion, past_version, point_store
from pipelines.reads.expressions import Spark
from pipelines.undo.backfills import backfills_since
from pipelines.undo.rewindable import RewindCheck
from statestore.errors import InvalidInput, RollforwardError, Unrecoverable
from statestore.kafka.admin import Admin
from statestore.kafka.reader import StableReader
from statestore.log.batch_log import BatchesLog, Planned
from statestore.log.undone_ends import in_order, is_ahead
from statestore.snapshots.points import RestorePoint


class EngineRewind:
    """The `Rewindable` for the query with these stages. `removes_rows` says that the caller takes its sink back too.

    `overwrites_rows` says that the sink keeps each key's last row, so that a repeated backfill corrects it.

    The checks keep what they have read, so a later check needs a new object. `row` is the definition that will replay,
    which a revert may not have stored yet. `spark` is called only to correct a table that Arrow cannot compute.
    """

    def __init__(
        self,
        stages: Sequence[DeployedStage],
        settings: Settings,
        registry: Registry,
        *,
        removes_rows: bool,
        row: PipelineDefinition | None = None,
        overwrites_rows: bool = False,
        spark: Spark | None = None,
    ) -> None:
        self._spark = spark
        self._stages = stages
        self._first = stages[0]
        self._name = stages[0].stage.query
        self._settings = settings
        self._registry = registry
        self._row = row
        self._removes_rows = removes_rows
        self._overwrites_rows = overwrites_rows
        self._admin = Admin(settings.kafka_config())

    def refusal(self, point: RestorePoint) -> RollforwardError | None:
        """Why `check` would reject the point, as far as that is known without reading stores or source records."""
        try:
            self._require(point, reads=False)
        except (InvalidInput, Unrecoverable) as error:
            return error
        return None

    def check(self, point: RestorePoint) -> RewindCheck:
        """Raise `InvalidInput` or `Unrecoverable` if the query cannot go back to the point. It may be running."""
        if self._removes_rows:
            self._inputs.record_compaction(point_store(self._first, self._settings))
        self._require(point, reads=True)
        with ExitStack() as stack:
            for version in self._versions(point, stack):
                if not version.deployed.stage.stateless:
                    version.check()
        inputs, offsets = self._inputs, point.stages[0].offsets
        compacted = inputs.compacted_streams(point.at_ms)
        notes = [f"{topic} is compacted, or has been, so some of its records may be gone" for topic in compacted]
        notes += [f"the deployed code does not read {topic} again" for topic in inputs.removed_since(offsets)]
        notes += self._replay_ends(point).notes
        if self._removes_rows:
            notes += inputs.unrecorded_notes(offsets, point.at_ms)
            notes += self._start.notes(inputs.latest_starts_ms(offsets, point.at_ms))
        backfills = backfills_since(self._registry, self._first.pipeline, self._name, point.at_ms)
        return RewindCheck(offsets_again(self._now, inputs.ranges(offsets)), backfills, tuple(notes))

    def require_input(self, point: RestorePoint, *, reads: bool = True) -> None:
        """The part of `check` that is about the source records. It also works after an interrupted `apply`."""
        offsets = point.stages[0].offsets
        self._inputs.require_records(offsets, point.batch, removes_rows=self._removes_rows, at_ms=point.at_ms)
        self._inputs.require_table_changes(offsets, point.batch, point.at_ms, reads=reads)

    def differences(self, point: RestorePoint, verdict: ReplayVerdict) -> list[str]:
        """See `Rewindable`."""
        is_cut = Cause.RATE_LIMIT in verdict.causes and self.is_cut_unevenly(point)
        compacted = [f"compaction may have deleted records of {each}" for each in self.incomplete_streams(point)]
        offsets = point.stages[0].offsets
        for each in self._inputs.incomplete_tables(offsets, point.at_ms):
            compacted.append(
                f"compaction may have removed versions of the rows of {each}, so the stream may match others"
            )
        size_risks = QueryInputs(self._first.stage, self._now, self._admin, start=self._start).size_risks(offsets)
        return [*[Cause.RATE_LIMIT.text] * is_cut, *compacted, *size_risks]

    def incomplete_streams(self, point: RestorePoint) -> list[str]:
        """The topics of which the query's state would lack records after the replay, because of compaction."""
        has_state = any(not each.stage.stateless for each in self._stages)
        return self._inputs.incomplete_streams(point.stages[0].offsets, point.at_ms) if has_state else []

    def is_cut_unevenly(self, point: RestorePoint) -> bool:
        """Whether the rate limit of a script's query would end a trigger of the replay where the first pass had none."""
        stage, points = self._first.stage, point_store(self._first, self._settings)
        undone = [] if points is None else undone_points(points, point.batch, self._now)
        ranges = [each for each in self._inputs.ranges(point.stages[0].offsets) if each.input in stage.read_inputs]
        start = {each.slot: each.end for each in ranges}
        ends = list(replay_ends(stage, ranges, undone).ends) or [start]
        if is_ahead({each.slot: each.end for each in self._now.ranges}, ends[-1]):
            # The records after the last point are read together with all that has arrived since.
            topics = self._admin.describe(list({each.topic for each in ranges}))
            available = {name: self._admin.ends(name, partitions=topic.partitions) for name, topic in topics.items()}
            ends += in_order(ends[-1], [{each.slot: available[each.topic][each.partition] for each in ranges}])[1:]
        return is_cut_unevenly(stage, ends)

    def apply(self, point: RestorePoint, *, on_progress: Progress = lambda _step, _detail: None) -> Rewound:
        """Take the stopped query back to a point that `check` has accepted, and mark the later points as undone.

        Until the query runs, a repeat gives the same state. An unfinished batch and undelivered rows are discarded.
        """
        with ExitStack() as stack:
            rewrite = stack.enter_context(closing(QueryRewrite(self._stages, self._settings)))
            rewrite.take()
            if (now := rewrite.before[0]) is None:
                return Rewound(self._name, point.batch, None, 0)
            ranges = QueryInputs(self._first.stage, now, self._admin).ranges(point.stages[0].offsets)
            versions = self._versions(point, stack, on_progress)
            states = [StageState.of(version, self._settings) for version in versions]
            last, spark = versions[-1], self._spark
            table = AggregationTable(last, spark) if self._is_aggregation else stored_table(last.deployed.stage, spark)
            return commit_past_batch(rewrite, versions, states, ranges, table, self._settings, on_progress)

    def _versions(
        self, point: RestorePoint, stack: ExitStack, on_progress: Progress = lambda _step, _detail: None
    ) -> list[PastVersion]:
        return [
            stack.enter_context(past_version(each, self._settings, point=then, store=False, on_progress=on_progress))
            for each, then in zip(self._stages, point.stages, strict=True)
        ]

    def _require(self, point: RestorePoint, *, reads: bool) -> None:
        if self._query_refusal is not None:
            raise self._query_refusal.with_traceback(None)
        if why := self._why_not(point):
            raise InvalidInput(
                "query cannot be rewound to this restore point",
                query=self._name,
                batch=point.batch,
                reason=why,
                hint="choose a later time",
            )
        self.require_input(point, reads=reads)
        if expires_duplicates([each.stage for each in self._stages]):
            self._replay_ends(point).require_unmerged(self._name)

    def _replay_ends(self, point: RestorePoint) -> ReplayEnds:
        """Reads the later points only if the query's topics have ever changed. Otherwise none is merged."""
        stage, points = self._first.stage, point_store(self._first, self._settings)
        if points is None or stage.kind != SCRIPT or not Subscriptions.of(stage).has_changed:
            return ReplayEnds()
        ranges = self._inputs.ranges(point.stages[0].offsets)
        return replay_ends(stage, ranges, undone_points(points, point.batch, self._now))

    def _why_not(self, point: RestorePoint) -> str:
        now, batch = self._now, max(point.batch, 0)
        if point.batch not in self._usable_batches:
            return "the point has expired, or a rewind has undone it"
        if len(point.stages) != len(self._stages):
            return "the query has had another kind of sink since"
        if point.batch > now.batch:
            return "Kafka has lost the point's batch"
        if batch < now.floor_without_backfills:
            return (
                f"batch {now.floor_without_backfills} was a reset, took corrected dead letters or followed the "
                "truncation of a source, and replay would not reproduce its results"
            )
        if batch < now.next_floor and not self._undoes_backfills:
            return f"batch {now.next_floor} was a backfill, and a rewind cannot take its corrections out of this sink"
        return ""

    @cached_property
    def _query_refusal(self) -> RollforwardError | None:
        try:
            require_can_go_back(self._stages, self._settings, self._registry, self._admin, self._row)
        except (InvalidInput, Unrecoverable) as error:
            return error
        return None

    @cached_property
    def _usable_batches(self) -> set[int]:
        points = point_store(self._first, self._settings)
        return set() if points is None else {entry.batch for entry in points.entries() if not entry.is_undone}

    @property
    def _is_aggregation(self) -> bool:
        """Whether the query is a SQL aggregation of a single stage."""
        return self._first.sql is not None and not self._first.stage.stateless

    @cached_property
    def _undoes_backfills(self) -> bool:
        is_sql_table = self._is_aggregation or stored_table(self._stages[-1].stage, None) is not None
        return self._removes_rows or self._overwrites_rows or is_sql_table

    @cached_property
    def _now(self) -> Planned:
        # A crashed driver's open transaction must not block the check, and an aborted one must not count.
        reader = StableReader(self._admin.config, self._admin)
        return BatchesLog(reader, self._first.batches_topic, tasks=self._first.stage.tasks).planned() or Planned(
            -1, "", ()
        )

    @cached_property
    def _inputs(self) -> QueryInputs:
        points = point_store(self._first, self._settings)
        history = None if points is None else points.compaction()
        return QueryInputs(
            self._first.stage, self._now, self._admin, history, self._start if self._removes_rows else None
        )

    @cached_property
    def _start(self) -> ReplayStart:
        # A `row` from a revert has no desired state.
        return ReplayStart.of(self._registry.pipeline(self._first.pipeline))
