"""Takes the restore points of a query that Spark runs, without pausing it.

A point is of the last batch in the commit log. The sink's mark leaves out any later batch, so it does not matter whether
Spark is writing one, or has failed in one. A function's tables are marked after each call instead, and a batch without
such marks gets no point if any are declared. Spark keeps the state of its last hundred batches, so the copy seldom has to start again.
"""

import math
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.entries import kafka_offsets
from pipelines.checkpoint.move_back import MovableCheckpoint, OffsetEntry
from pipelines.checkpoint.source_lines import source_keys
from pipelines.checkpoint.state import IncompleteState
from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.replay import Cause
from pipelines.script_runtime.queries.function_tables import FunctionTables
from pipelines.script_runtime.queries.state_points import StatePoints
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.sources import has_state, logged_sources
from pipelines.scripts.compiler.planner import PlannedQuery
from pipelines.sources.compaction_watch import CompactionWatch
from pipelines.spark.background import run_in_background
from pipelines.tables.added_marks import add_table_marks
from pipelines.tables.base import IS_FOLLOWED, TABLES, SinkMark
from pipelines.tables.marks import mark_sink
from pipelines.tables.sources import TableOffset, TableStream
from pipelines.undo.locations import locations_of
from pipelines.undo.points import SparkPosition, checkpoint_point_store
from pipelines.undo.state import state_plan
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.runtime.clock import Deadline, now_ms
from statestore.snapshots.points import INTERVAL, REPLACEMENT, START, STOP, PointStore, RestorePoint

log = structlog.get_logger()
_POLL_S = 1.0
_RETRY_S = 30.0
_FAILURES_SHOWN = 2
_COPY_ATTEMPTS = 3
# How long a point that does not advance may delay the query's start or end.
_WAIT_S = 20.0


def record_revision_without_points(session: SparkSession, row: PipelineDefinition, location: str) -> None:
    """For a query that gets no points now. Should it get them again, they must not be taken for an older revision's."""
    checkpoint = MovableCheckpoint(session, location)
    if (previous := checkpoint.newest_revision(_deployment(row))) is not None and previous < row.revision:
        checkpoint.record_revision(_deployment(row), row.revision)


def _deployment(row: PipelineDefinition) -> str:
    return f"{row.deployed_at * 1000:.0f}"


class SparkPoints:
    """The points of one run of a query, whose checkpoint is at `location`. `warning` says why they keep failing.

    is_held: says whether no point may be deleted now.
    tables: those of its function, if it has one.
    start_id: the id under which the metastore has recorded this run, if it has.
    """

    def __init__(
        self,
        row: PipelineDefinition,
        frame: DataFrame,
        planned: PlannedQuery,
        location: str,
        settings: Settings,
        masked: Callable[[str], str],
        is_held: Callable[[], bool],
        tables: FunctionTables | None = None,
    ) -> None:
        self.warning = self.start_id = ""
        self._is_held = is_held
        self._tables = tables
        config = settings.snapshot_config()
        is_stateful = config is not None and has_state(jvm.analyzed(frame))
        self._state = StatePoints(frame.sparkSession, location, row.name, config) if config and is_stateful else None
        self._failures = 0
        self._row = row
        self._frame = frame
        self._planned = planned
        self._location = location
        self._settings = settings
        self._masked = masked
        self._checkpoint = MovableCheckpoint(frame.sparkSession, location)
        self._admin = Admin(settings.kafka_config())
        self._compaction = CompactionWatch(self._admin)
        self._deployment = _deployment(row)
        self._revision = row.revision
        self._is_recorded = self._is_started = self._is_closed = False
        self._store: PointStore | None = None
        # The batch and the time of the newest point.
        self._batch = -1
        self._at_ms = 0
        self._attempted_ms = 0
        self._first_batch = math.inf
        # When the query started on a new checkpoint, until that has its point.
        self._first_start_ms: int | None = None
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._log = log.bind(query=planned.record.name)

    def before_start(self) -> None:
        """At a revision's first start, take the point that its predecessor has missed if it was killed."""
        last = self._checkpoint.committed()
        self._first_batch = 0 if last is None else last.batch + 1
        if self._tables is not None and not self._checkpoint.has_unfinished_batch():
            self._tables.mark_as(-1 if last is None else last.batch)
        if last is None:
            self._first_start_ms = now_ms()
            return
        previous = self._checkpoint.newest_revision(self._deployment)
        if previous is None:
            # Releases before 0.7.0 record neither a revision's start nor its time, and 0.7.0 records no start with state.
            deployed = self._row.revisions[-1]
            may_have_run = deployed.at is None or deployed.number == 1 or self._state is not None
            previous = self._revision if may_have_run else deployed.number - 1
        if previous < self._revision:
            self._take_soon(REPLACEMENT, previous, last)
        # An earlier version of the script may be running, to finish another query's batch.
        self._revision = max(previous, self._revision)
        self._record_revision()

    def follow(self, finished_batch: Callable[[], int | None]) -> None:
        """Once the query has started: take a point per interval, if `finished_batch` has advanced."""
        # Not sooner for a new checkpoint, which may be inside a table's folder that has to be empty.
        self._record_revision()
        self._is_started = True
        if self._settings.snapshot_interval_s and self._settings.snapshot_config() is not None:
            run_in_background(f"points-{self._planned.record.name}", lambda: self._take_when_due(finished_batch))

    def close(self) -> None:
        """Take the point of the query's end, whether it has stopped, finished or failed."""
        self._ended.set()
        if self._state is None or self._settings.snapshot_on_stop:
            self._take_soon(STOP, self._revision)
        self._is_closed = True

    @property
    def final_progress(self) -> int:
        """While its last point is awaited, a number that changes as that advances; otherwise 0."""
        return self._progress() if self._ended.is_set() and not self._is_closed else 0

    @property
    def final_warning(self) -> str:
        """Once the query has ended: why its state has no point of that end, if it has none."""
        if self._state is None:
            return ""
        is_cut_short = self._is_started and not self._is_closed and self._settings.snapshot_on_stop
        return (
            f"query {self._planned.record.name} has no restore point of its end: the stop was cut short"
            if is_cut_short
            else self.warning
        )

    def _progress(self) -> int:
        return 0 if self._state is None else self._state.progress

    def _record_revision(self) -> None:
        if not self._is_recorded:
            self._checkpoint.record_revision(self._deployment, self._revision)
            self._is_recorded = True

    def _take_when_due(self, finished_batch: Callable[[], int | None]) -> None:
        interval_s = self._settings.snapshot_interval_s
        # The first attempt is for batches that an earlier run has left without a point.
        is_pending = True
        while not self._ended.wait(_POLL_S):
            batch = finished_batch()
            is_pending |= batch is not None and batch > self._batch
            # An idle query gets no point, but the attempt records its topics' compaction settings.
            if now_ms() - (self._at_ms if is_pending else self._attempted_ms) >= interval_s * 1000:
                self._attempted_ms = now_ms()
                is_pending = not self._try_take(INTERVAL, self._revision)
                if is_pending:
                    self._ended.wait(min(_RETRY_S, interval_s))

    def _take_soon(self, reason: str, revision: int, last: OffsetEntry | None = None) -> None:
        if self._settings.snapshot_config() is None:
            return
        taking = run_in_background(f"point-{self._planned.record.name}", lambda: self._try_take(reason, revision, last))
        deadline, progress = Deadline(_WAIT_S), self._progress()
        while wait([taking], _POLL_S).not_done:
            if progress != (progress := self._progress()):
                deadline.restart()
            elif deadline.has_passed:
                self._log.warning("the restore point is not stored yet; continuing without it", reason=reason)
                if reason == STOP:
                    self._warn(f"it made no progress for {_WAIT_S:.0f} s")
                return

    def _warn(self, cause: str) -> None:
        self.warning = f"query {self._planned.record.name} gets no new restore points: {cause}"

    def _try_take(self, reason: str, revision: int, last: OffsetEntry | None = None) -> bool:
        try:
            with self._lock:
                if (last := last or self._checkpoint.committed()) is not None:
                    self._take(reason, revision, last)
                    self._thin()
                else:
                    self._read_compaction(self._planned.record.topics)
                    if reason == STOP and self._planned.record.tables and not self._checkpoint.is_empty():
                        # Its first batch may have failed at the rows that a rewind of its source is to remove.
                        with suppress(IncompleteState):
                            self._take_start(self._checkpoint.query_id())
        except Exception as error:
            # A missing point must not stop the query.
            cause = self._masked(cause_of(error))
            self._log.warning("could not take a restore point", reason=reason, error=cause)
            self._failures += 1
            if self._failures >= _FAILURES_SHOWN or reason == STOP:
                self._warn(cause)
            return False
        self._failures, self.warning = 0, ""
        return True

    def _take(self, reason: str, revision: int, last: OffsetEntry) -> None:
        self._read_compaction(kafka_offsets(last.offsets))
        at_ms = now_ms()
        if not (query_id := self._checkpoint.query_id()):
            raise InvalidInput("its checkpoint was deleted while it ran")
        self._compaction.store(self._open_store(query_id))
        self._take_start(query_id)
        # Right after a rewind, the query is at the point that it went back to.
        marks = None if self._tables is None else self._tables.marks_after(last.batch)
        if marks is not None and last.batch == self._batch and reason == REPLACEMENT:
            add_table_marks(self._open_store(query_id), last.batch, marks.of(query_id))
        if last.batch > self._batch and last.rewound_to is None and self._is_marked(last.batch):
            last, self._at_ms = self._put(query_id, last, reason, revision=revision, at_ms=at_ms)
            self._batch = last.batch
        is_at_point = last.batch == self._batch or last.rewound_to is not None
        if reason == STOP and self.start_id and is_at_point and not self._checkpoint.has_unfinished_batch():
            reach("spark-rebuild.before-stop-record")
            batch = last.batch if last.rewound_to is None else last.rewound_to
            self._open_store(query_id).record_stop(batch, self.start_id)

    def _take_start(self, query_id: str) -> None:
        # It gets one attempt: after a backfill the sink may no longer show its start, which must not block later points.
        started_ms, self._first_start_ms = self._first_start_ms, None
        if started_ms is None or not self._has_start() or not self._is_marked(-1):
            return
        sources = logged_sources(self._frame)
        keys = source_keys([each.name for each in sources], self._checkpoint.planned().offsets)

        def table_start(key: str, first_line: str) -> str | None:
            if (first_end := TableOffset.in_line(first_line)) is None:
                return None
            start = TableStream(self._frame.sparkSession, sources[keys.index(key)].options).start(first_end)
            return None if start is None else start.as_line(first_line)

        if (start := self._checkpoint.before_first_batch(table_start)) is not None:
            self._put(query_id, start, START, revision=0, at_ms=started_ms)

    def _is_marked(self, batch: int) -> bool:
        return self._tables is None or not self._tables.is_declared or self._tables.marks_after(batch) is not None

    def _has_start(self) -> bool:
        """Whether the query can go back to before its first batch. Spark applies an initial state only in batch 0."""
        verdict = self._planned.record.verdict
        return self._state is None or (verdict is not None and Cause.INITIAL_STATE not in verdict.causes)

    def _thin(self) -> None:
        if self._state is not None and self._store is not None and self._state.needs_thinning and not self._is_held():
            self._state.thin(self._store)

    def _read_compaction(self, topics: Iterable[str]) -> None:
        self._compaction.read(self._admin.describe(list(topics)), started_ms=self._first_start_ms)

    def _put(
        self, query_id: str, last: OffsetEntry, reason: str, *, revision: int, at_ms: int
    ) -> tuple[OffsetEntry, int]:
        """Store a point, and return its batch and its time. Those are later if Spark has deleted that batch's state."""
        store = self._open_store(query_id)
        if self._state is None:
            self._store_point(store, self._point(query_id, last, reason, revision, at_ms))
            return last, at_ms
        with self._state.copier(store) as copier:
            attempts = _COPY_ATTEMPTS if reason == INTERVAL else 1
            while True:
                # The sink's mark comes first, because finding it takes longer with each later batch.
                point = self._point(query_id, last, reason, revision, at_ms)
                try:
                    state = self._state.copy(copier, store, last, point.at_ms)
                    break
                except IncompleteState:
                    attempts -= 1
                    if not attempts or (later := self._checkpoint.committed()) in (None, last):
                        raise
                    assert later is not None
                    last, at_ms = later, now_ms()
        position = replace(SparkPosition.from_json(point.position), state=state)
        self._store_point(store, replace(point, position=position.to_json()))
        return last, at_ms

    def _point(self, query_id: str, last: OffsetEntry, reason: str, revision: int, at_ms: int) -> RestorePoint:
        record, writer, settings = self._planned.record, self._planned.writer, self._settings
        session = self._frame.sparkSession
        sink: SinkMark | None
        if self._tables is None:
            sink = mark_sink(session, writer, query_id, retention_s=settings.snapshot_retention_s, batch=last.batch)
        elif (marks := self._tables.marks_after(last.batch)) is not None:
            # A backfill since then is not in the marks, and must count as one after the point.
            sink, at_ms = marks.of(query_id), marks.at_ms
        elif self._tables.is_declared:
            raise Unavailable(
                "the versions or files of the foreachBatch function's tables were not recorded after the batch",
                batch=last.batch,
            )
        else:
            sink = {"identity": query_id, IS_FOLLOWED: False, TABLES: []}
        topics = self._admin.describe(list(kafka_offsets(last.offsets)))
        position = SparkPosition(
            query_id,
            last.offsets,
            record.sources,
            {name: topic.topic_id for name, topic in topics.items()},
            locations_of(self._frame, writer, self._location).masked(lambda url: self._masked(without_secrets(url))),
        )
        # An earlier run may have computed the batch with another plan.
        has_computed = max(last.batch, 0) >= self._first_batch and self._checkpoint.committed() is not None
        plans = (self._state_plan,) if self._state is not None and has_computed else ()
        return RestorePoint(record.name, at_ms, last.batch, revision, reason, (), plans, position.to_json(), sink)

    @cached_property
    def _state_plan(self) -> str:
        return state_plan(self._row, self._frame, self._planned.writer.output_mode)

    def _store_point(self, store: PointStore, point: RestorePoint) -> None:
        reach("spark-point.before-put")
        store.put(point)

    def _open_store(self, query_id: str) -> PointStore:
        if self._store is None:
            store = checkpoint_point_store(self._row, self._planned.record, query_id, self._settings)
            assert store is not None
            if entries := store.entries():
                self._batch, self._at_ms = entries[-1].batch, entries[-1].at_ms
            self._store = store
        return self._store
