"""Takes one query on Spark back to a restore point. The caller restores its sink first."""

import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, cached_property
from itertools import chain
from typing import TYPE_CHECKING

from pipelines.admin.past_commit import Rewound, require_no_topic_reader
from pipelines.admin.replay_input.start import ReplayStart
from pipelines.admin.replay_input.topic import TopicInput
from pipelines.checkpoint.entries import TopicOffsets, kafka_offsets
from pipelines.config.settings import Settings
from pipelines.metastore.checkpoint_uses import DISPOSABLE, CheckpointUse
from pipelines.metastore.positions import Position, read_positions, record_position
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.replay import Cause, ReplayVerdict
from pipelines.scripts.deployment.definition import SourceKind
from pipelines.undo.backfills import backfills_since
from pipelines.undo.calls import MoveCheckpoint, Session
from pipelines.undo.history import PointHistory
from pipelines.undo.points import (
    KEEPS_NO_CHECKPOINT,
    READ_AGAIN_HINT,
    SparkPosition,
    position_of,
    restorable_record,
    spark_point_store,
)
from pipelines.undo.rewindable import RewindCheck
from statestore.errors import InvalidInput, RollforwardError
from statestore.failpoints import reach
from statestore.kafka.admin import Admin, is_same_id
from statestore.snapshots.compaction import CompactionHistory
from statestore.snapshots.points import RestorePoint

if TYPE_CHECKING:
    from pipelines.undo.found import FoundQuery

_KAFKA_NOTE = "Spark replays the records as one backlog, in a single batch unless the source sets maxOffsetsPerTrigger"
_LOST_NOTE = "the checkpoint of that time is lost, and is rebuilt from the point"
_STATE_NOTE = (
    "its state and watermark are restored; in one backlog the watermark advances later, "
    "so rows that the first pass dropped as late may be kept"
)
_DELTA_NOTE = (
    "Spark replays the table as one backlog, in batches of maxFilesPerTrigger; "
    "do not VACUUM that table until the query has caught up"
)


class SparkRewind:
    """The `Rewindable` for a query of the pipeline `row`, whose code will replay. The checks need it as `found` there.

    removes_rows: the caller restores the sink. Raises `InvalidInput` if no point of this query can be restored.
    """

    def __init__(
        self,
        row: PipelineDefinition,
        query: str,
        settings: Settings,
        registry: Registry,
        *,
        removes_rows: bool,
        found: FoundQuery | None = None,
    ) -> None:
        self._found = found
        self._row = row
        self._record = restorable_record(row, query)
        self._kinds = {kind for kind, _ in self._record.sources}
        self._settings = settings
        self._registry = registry
        self._removes_rows = removes_rows
        self._admin = Admin(settings.kafka_config())
        self._input = cache(self._open_input)
        self._ends = cache(self._admin.ends)

    def refusal(self, point: RestorePoint) -> RollforwardError | None:
        """Why the query cannot return to this point, as far as that shows without Spark."""
        position = position_of(point)
        try:
            self._require_kept_checkpoint()
            self._require_same_sources(position)
            if self._record.topic:
                hint = "drop the downstream queries and deploy them again afterwards"
                require_no_topic_reader(
                    self._record.topic, point.query, self._registry, hint=hint, except_of_tables=True, row=self._row
                )
            for topic in kafka_offsets(position.offsets):
                self._require_topic(topic, position, point.at_ms)
        except InvalidInput as error:
            return error
        return None

    def check(self, point: RestorePoint) -> RewindCheck:
        """Say what a rewind to the point would do, or raise its refusal. It changes no data, and the query may run."""
        # Imported late, because it loads Spark.
        from pipelines.undo.checkpoints import check_position, check_state, require_writable

        assert self._found is not None
        position = position_of(point)
        starts = kafka_offsets(position.offsets)
        for topic in {*starts, *self._record.topics} if self._removes_rows else ():
            self._input(topic).record_compaction(self._points)
        if (refused := self.refusal(point)) is not None:
            raise refused
        start = self._start if self._removes_rows else None
        last, tables_latest_ms = check_position(self._found, point.batch, position, start, self._query_ids)
        if last is None:
            self._require_rebuildable(position)
        check_state(self._found, point, has_run_on_it=self._has_run_on(position))
        require_writable(self._found, is_moved=True)
        ends = self._read_until(last, starts)
        for topic in ends.keys() - starts.keys():
            if topic in self._record.topics or SourceKind.PATTERN in self._kinds:
                # Spark reads a topic that is new to a checkpoint from its beginning.
                self._require_topic(topic, position, point.at_ms)
            else:
                del ends[topic]
        notes = [_KAFKA_NOTE] if ends else []
        if last is None:
            notes.append(_LOST_NOTE)
        if position.locations.tables:
            notes.append(_DELTA_NOTE)
        if position.state is not None:
            notes.append(_STATE_NOTE)
        if start is not None:
            inputs = {topic: self._input(topic) for topic in (*starts, *ends)}
            notes += [note for topic in starts for note in inputs[topic].unrecorded_notes(point.at_ms)]
            latest_ms = (each.latest_start_ms(self._offsets(each, position), point.at_ms) for each in inputs.values())
            notes += start.notes(chain(tables_latest_ms, latest_ms))
        backfills = backfills_since(self._registry, self._row.name, point.query, point.at_ms)
        return RewindCheck(_offsets_between(starts, ends), backfills, tuple(notes))

    def require_input(self, point: RestorePoint) -> None:
        """See `Rewindable`. All of `check` also works after an interrupted `apply`."""
        self.check(point)

    def differences(self, point: RestorePoint, verdict: ReplayVerdict) -> list[str]:
        """See `Rewindable`."""
        from pipelines.undo.checkpoints import rate_limit

        assert self._found is not None
        position = position_of(point)
        starts = kafka_offsets(position.offsets)
        reasons = []
        for topic in sorted({*starts, *self._record.topics}):
            source = TopicInput(self._admin, topic, start=self._start)
            reasons += source.size_risks(self._offsets(source, position))
        if position.state is None or not starts:
            return reasons
        if Cause.RATE_LIMIT in verdict.causes:
            ends = self._read_until(None, starts)
            partitions = sum(end > starts.get(t, {}).get(p, 0) for t, each in ends.items() for p, end in each.items())
            if partitions > 1 and _offsets_between(starts, ends) > rate_limit(self._found):
                reasons.append(Cause.RATE_LIMIT.text)
        for source in (TopicInput(self._admin, topic, self._compaction, self._start) for topic in starts):
            if source.found is not None and source.may_be_compacted(self._offsets(source, position), point.at_ms):
                reasons.append(f"compaction may have deleted records of {source.name}")
        return reasons

    def apply(self, point: RestorePoint, session: Session) -> Rewound:
        """Take the stopped query back. Until the query starts, this can be repeated, also after a kill."""
        position = position_of(point)
        known = [report.batch for report in self._registry.last_batches(self._row.name, point.query)]
        known.append(point.batch if self._points is None else self._points.last_batch())
        batch, last = session.restore(point.query, MoveCheckpoint(point.batch, position, self._query_ids, max(known)))
        reach("spark-rewind.moved")
        if self._points is not None:
            self._points.undo_after(point, position.query_id, until=batch)
        reach("spark-rewind.undone")
        starts = kafka_offsets(position.offsets)
        ends = self._read_until(last, starts)
        # Otherwise the lag would stay at zero until the replay's first batch has ended.
        offsets = {topic: {str(partition): at for partition, at in each.items()} for topic, each in starts.items()}
        restored = Position(time.time(), offsets, fresh_at_ms=self._record.fresh_at_ms)
        record_position(self._registry.engine, self._row, point.query, restored)
        self._registry.mark_incomplete(self._row.name, point.query)
        return Rewound(point.query, point.batch, batch, _offsets_between(starts, ends))

    def _has_run_on(self, position: SparkPosition) -> bool:
        """Whether a point shows that the code which will replay has computed a batch on this checkpoint."""
        assert self._row.script is not None
        revisions = {each.number for each in self._now.revisions if each.code == self._row.script["code"]}
        entries = () if self._points is None else self._points.of_checkpoint(position.query_id)
        return any(entry.revision in revisions for entry in entries)

    def _read_until(self, last: Sequence[str] | None, starts: TopicOffsets) -> TopicOffsets:
        """How far the query may have read: to the offsets of its `last` batch, or else to its topics' ends."""
        if last is not None:
            return kafka_offsets(last)
        seen = read_positions(self._registry.engine, self._row).get(self._record.name, Position())
        found = self._admin.describe(sorted({*starts, *self._record.topics, *seen.offsets}))
        return {topic: self._ends(topic, partitions=each.partitions) for topic, each in found.items()}

    def _require_rebuildable(self, position: SparkPosition) -> None:
        """Raise `InvalidInput` unless the query would continue from a checkpoint that this machine rebuilds."""
        from pipelines.delivery.local_paths import is_shared

        driver = self._registry.driver(self._row.name)
        is_local = not is_shared(position.locations.checkpoint, self._settings)
        if is_local and driver is not None and driver.host != socket.gethostname():
            raise InvalidInput(
                "query cannot be rewound to this point",
                query=self._record.name,
                reason=f"its checkpoint is not here, and may be on {driver.host}, where it last ran",
                hint=f"rewind it there; if that machine is gone, first run `rollforward recover {self._row.name}` here",
            )

    def _require_kept_checkpoint(self) -> None:
        """Raise `InvalidInput` if the replay would begin by deleting the checkpoint that the rewind has prepared."""
        assert self._row.script is not None
        name = self._record.name
        disposable = CheckpointUse(DISPOSABLE, code=self._row.script["code"])
        if self._record.starts_afresh or self._now.checkpoints.get(name) == disposable:
            hint = "deploy code that keeps it, and then rewind"
            raise InvalidInput("query cannot be rewound", query=name, reason=KEEPS_NO_CHECKPOINT, hint=hint)

    def _require_same_sources(self, position: SparkPosition) -> None:
        if lost := _inputs(position.sources) - _inputs(self._record.sources):
            raise InvalidInput(
                "the deployed query no longer reads a source that it read at this point",
                query=self._record.name,
                sources=", ".join(sorted(lost)),
                hint="choose a time after that change, or revert it first",
            )

    def _require_topic(self, topic: str, position: SparkPosition, at_ms: int) -> None:
        source, topic_id = self._input(topic), position.topic_ids.get(topic)
        if source.found is not None and topic_id is not None and not is_same_id(topic_id, source.found.topic_id):
            message = "source topic was recreated, so the stored offsets are no longer valid"
            raise InvalidInput(message, topic=topic, hint=READ_AGAIN_HINT)
        source.require(self._offsets(source, position), removes_rows=self._removes_rows, at_ms=at_ms)

    def _offsets(self, source: TopicInput, position: SparkPosition) -> dict[int, int]:
        """Where the replay begins in a topic."""
        offsets = kafka_offsets(position.offsets).get(source.name, {})
        if source.found is None or source.name in self._record.topics or SourceKind.PATTERN in self._kinds:
            return offsets
        # With `assign`, the query reads no other partitions.
        return self._ends(source.name, partitions=source.found.partitions) | offsets

    def _open_input(self, topic: str) -> TopicInput:
        if not self._removes_rows:
            return TopicInput(self._admin, topic, can_reset=False)
        return TopicInput(self._admin, topic, self._compaction, self._start, can_reset=False)

    @cached_property
    def _now(self) -> PipelineDefinition:
        # A `row` from a revert has no desired state.
        return self._registry.pipeline(self._row.name)

    @cached_property
    def _points(self) -> PointHistory | None:
        row = replace(self._row, checkpoints=self._now.checkpoints)
        return spark_point_store(row, self._record.name, self._settings)

    @property
    def _query_ids(self) -> frozenset[str]:
        return frozenset() if self._points is None else self._points.query_ids

    @cached_property
    def _compaction(self) -> CompactionHistory | None:
        return None if self._points is None else self._points.compaction()

    @cached_property
    def _start(self) -> ReplayStart:
        return ReplayStart.of(self._now)


def _inputs(sources: Sequence[Sequence[str]]) -> set[str]:
    """The topics, patterns, assignments and tables in a record's `sources`."""
    found: set[str] = set()
    for kind, value in sources:
        found.update(map(str.strip, value.split(",")) if kind == SourceKind.SUBSCRIBE else [value])
    return found


def _offsets_between(starts: TopicOffsets, ends: TopicOffsets) -> int:
    return sum(
        max(0, end - starts.get(topic, {}).get(partition, 0))
        for topic, partitions in ends.items()
        for partition, end in partitions.items()
    )
