"""Takes the restore points of a query on the engine.

    1 describe   between two triggers, note each stage's position and what the sink holds
    2 hold       each task makes a hard-link copy of its store; then the query continues
    3 upload     in the background, the copies become snapshots
    4 publish    once every snapshot is found in object storage, write the point

A kill before step 4 leaves only ordinary snapshots. A prefetched batch has committed nothing, so no copy has any of it.
The source topics' compaction settings are read for each point, and as often while the query is idle.
At a stop, the driver's final snapshots take the place of steps 2 and 3.
"""

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress

from pipelines.driver.lockstep import Lockstep
from pipelines.driver.stage import StageDriver
from pipelines.engine.sink_runner import SinkRunner
from pipelines.plan.sink import SQL_SINK
from pipelines.plan.stage import FIRST_TRIGGER
from pipelines.sources.compaction_watch import CompactionWatch
from pipelines.spark.background import run_in_background
from pipelines.tables.added_marks import add_table_marks
from statestore.config import TaskSpec
from statestore.errors import Fenced, Unavailable, text_of
from statestore.failpoints import reach
from statestore.log.batch_log import RollbackPoint, TaskPoint
from statestore.runtime.clock import now_ms
from statestore.snapshots.points import INTERVAL, REPLACEMENT, START, STOP, PointStore, RestorePoint
from statestore.snapshots.service import Snapshots

_RETRY_DELAY_S = 30.0
# Connecting to object storage takes imports, which would delay the first batch after a crash.
_LOOKUP_DELAY_S = 5.0
# One failure is routine: it may have met a garbage collection, or a task's move.
_FAILURES_SHOWN = 2


class QueryPoints:
    """Schedules and takes one query's points. `warning` says why that keeps failing, if it does."""

    def __init__(self, lockstep: Lockstep, snapshots: Snapshots) -> None:
        self.warning = ""
        self._lockstep = lockstep
        self._stages = lockstep.stages
        self._first = lockstep.stages[0]
        self._services = self._first.services
        self._snapshots = snapshots
        self._interval_s = snapshots.config.interval_s
        self._created_ms = now_ms()
        # The batch that was finished when this driver took over.
        self._inherited_batch = -1
        self._wants_first = False
        self._is_looked_up = False
        # The batch of the newest point, and the monotonic times of the next point and of the next attempt.
        self._newest_batch: int | None = None
        self._due_at = time.monotonic() + self._interval_s
        self._not_before = time.monotonic() + min(_LOOKUP_DELAY_S, self._interval_s)
        self._failures, self._cause = 0, ""
        # The point of its stop.
        self._last: RestorePoint | None = None
        self._compaction = CompactionWatch(self._first.admin)
        self._compaction_due_at = 0.0
        # The point whose copies are held. While `_storing` runs, only its thread changes this object.
        self._held: RestorePoint | None = None
        self._storing: Future[None] | None = None

    @classmethod
    def of(cls, lockstep: Lockstep) -> QueryPoints | None:
        """None if the query cannot be rewound, or if only its first stages run."""
        first, last = lockstep.stages[0], lockstep.stages[-1]
        snapshots = first.services.snapshots
        if snapshots is None or not first.services.settings.transactions:
            return None
        return None if first.stage.kind == SQL_SINK or last.stage.output.internal else cls(lockstep, snapshots)

    def begin(self) -> None:
        """Call when the tasks are open, before any batch. Keeps a version that this revision did not compute."""
        self._services.stop_points.pop(self._first.stage.query, None)
        self._inherited_batch = self._first.done.batch
        self._wants_first = self._stages[-1].done.revision != self._services.revision
        if self._first.newest is not None:
            self.poll()

    def poll(self) -> None:
        """Begin a point if one is due. Call between batches. It never waits for object storage."""
        if not self._interval_s or (self._storing is not None and not self._storing.done()):
            return
        if not self._wants_first and time.monotonic() < self._not_before:
            return
        reason = self._due_reason()
        self._wants_first = False
        if reason:
            with self._reporting_failure():
                self._hold(reason)
        if time.monotonic() >= self._compaction_due_at:
            with self._reporting_failure():
                self._read_compaction()
        if self._held is not None or not self._is_looked_up or self._compaction.has_changes:
            self._storing = run_in_background(f"restore point of {self._first.stage.query}", self._try_store)

    def take(self, reason: str) -> RestorePoint | None:
        """Take a point now, between batches, and wait for it. None if a trigger is in progress."""
        self.flush()
        self._hold(reason)
        point = self._held
        self._store_held()
        return point

    def end(self) -> None:
        """Describe the stopped query, and leave the point for the driver to publish after its final snapshots."""
        if not self._services.settings.snapshot_on_stop:
            return
        point = None
        with suppress(Fenced), self._reporting_failure():
            point = None if self._first.newest is None else self._describe(STOP)
        self._last = point
        self._services.stop_points[self._first.stage.query] = self

    @property
    def final_warning(self) -> str:
        """After the driver's last steps: why the stopped query has no point of its last batch, if it has none."""
        if self._last is None or self._last.batch < 0 or self._last.batch == self._newest_batch:
            return ""
        cause = self._cause or "its final snapshots could not be stored"
        return f"query {self._last.query} has no restore point of its end: {cause}"

    def _due_reason(self) -> str:
        if self._wants_first:
            return START if self._stages[-1].done.revision is None else REPLACEMENT
        is_new = self._held is None and self._first.done.batch != self._newest_batch
        return INTERVAL if is_new and time.monotonic() >= self._due_at else ""

    @contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        try:
            yield
        except Fenced:
            raise
        except Exception as error:
            # A sink's library may raise anything, and the stream does not depend on the point.
            cause = self._services.masked(text_of(error))[:500]
            self._first.log.warning("could not take a restore point", error=cause)
            self._not_before = time.monotonic() + min(_RETRY_DELAY_S, self._interval_s)
            self._failures, self._cause = self._failures + 1, cause
            if self._failures >= _FAILURES_SHOWN:
                self.warning = f"query {self._first.stage.query} gets no new restore points: {cause}"

    # Steps 1 and 2, in the query's thread.

    def _describe(self, reason: str) -> RestorePoint | None:
        """The query's version now; None if a part of a trigger is committed, or may be in the sink."""
        first = self._first
        batch, definition = first.done.batch, first.stage.definition
        repeats_spark_batch = batch < 0 and isinstance(definition, dict) and FIRST_TRIGGER in definition
        is_in_step = all(each.batch == each.done.batch == batch for each in self._stages[1:])
        if self._lockstep.is_in_trigger or repeats_spark_batch or not is_in_step:
            return None
        stages = tuple(map(_position, self._stages))
        if any(task.batch > batch for stage in stages for task in stage.tasks):
            return None
        self._read_compaction()
        return RestorePoint(
            query=first.stage.query,
            at_ms=now_ms(),
            batch=batch,
            revision=0 if batch < 0 else max(each.done.revision or self._services.revision for each in self._stages),
            reason=reason,
            stages=stages,
            plans=tuple(each.version.plan if each.newest is None else each.newest.plan for each in self._stages),
            topics=tuple(each.deployed.batches_topic_id for each in self._stages),
            sink=self._sink_mark(),
        )

    def _read_compaction(self) -> None:
        self._compaction_due_at = time.monotonic() + self._interval_s
        self._compaction.read(
            self._first.admin.describe([each.topic for each in self._first.stage.read_inputs.values()])
        )

    def _sink_mark(self) -> Mapping[str, object] | None:
        runner = self._stages[-1].version.runner
        mark = runner.mark() if isinstance(runner, SinkRunner) else None
        if mark is not None:
            # While this process was paused, its successor may have written later rows.
            self._first.batch_log.require_newest()
        return mark

    def _hold(self, reason: str) -> None:
        if (point := self._describe(reason)) is not None:
            self._services.servers.hold_copies({spec.name for spec, _, _ in self._committed(point)})
            self._held = point
            reach("point.held")

    def _committed(self, point: RestorePoint) -> Iterator[tuple[TaskSpec, str, TaskPoint]]:
        """Each task that has a version to snapshot, with the id of its batches topic."""
        for driver, stage in zip(self._stages, point.stages, strict=True):
            for spec, task in zip(driver.deployed.task_specs(self._services.settings.states), stage.tasks, strict=True):
                if task.batch >= 0:
                    yield spec, driver.deployed.batches_topic_id, task

    # Steps 3 and 4.

    @property
    def _store(self) -> PointStore:
        deployed = self._first.deployed
        return PointStore(self._snapshots.objects, deployed.pipeline, deployed.stage.query, deployed.batches_topic_id)

    def _try_store(self) -> None:
        with self._reporting_failure():
            self._store_held()

    def _store_held(self) -> None:
        if not self._is_looked_up:
            self._look_up()
        self._compaction.store(self._store)
        if (point := self._held) is not None:
            self._services.servers.upload_copies({spec.name for spec, _, _ in self._committed(point)})
            self._publish(point)
        self._held, self._failures, self.warning = None, 0, ""

    def flush(self) -> None:
        """Wait for a point that is in progress, and try once more if it has failed."""
        if self._storing is not None:
            wait([self._storing])
        self._try_store()

    def publish_last(self) -> None:
        """Publish the point that `end` has described. Call it once the final snapshots exist."""
        self.flush()
        if (point := self._last) is not None:
            with self._reporting_failure():
                self._compaction.store(self._store)
                self._publish(point)

    def _look_up(self) -> None:
        """Continue the schedule of earlier drivers."""
        self._store.forget_lost(after=self._inherited_batch, before_ms=self._created_ms)
        if entries := [entry for entry in self._store.entries() if not entry.is_undone]:
            self._schedule_after(batch=entries[-1].batch, at_ms=entries[-1].at_ms)
        self._is_looked_up = True

    def _schedule_after(self, *, batch: int, at_ms: int) -> None:
        self._newest_batch = batch
        self._due_at = time.monotonic() + self._interval_s - max(0, now_ms() - at_ms) / 1000

    def _publish(self, point: RestorePoint) -> None:
        # Until the first batch, each start chooses its offsets anew.
        if point.batch == self._newest_batch and point.batch >= 0:
            if point.reason == REPLACEMENT:
                add_table_marks(self._store, point.batch, point.sink)
            return
        for spec, topic_id, task in self._committed(point):
            if not self._snapshots.repository(spec, topic_id).has_regular(task.batch, task.digest or None):
                # The copy was lost with its server, so only a new point can succeed.
                self._held = None
                hint = "if this repeats, check that the store servers have the driver's snapshot_url"
                raise Unavailable("a task's snapshot is missing", task=spec.name, batch=task.batch, hint=hint)
        reach("point.uploaded")
        self._store.put(point)
        reach("point.published")
        self._schedule_after(batch=point.batch, at_ms=point.at_ms)
        self._first.log.info("restore point taken", batch=point.batch, reason=point.reason)


def _position(driver: StageDriver) -> RollbackPoint:
    """Where a stage is after its last finished batch."""
    tasks = tuple(map(TaskPoint.of_metrics, driver.task_metrics("a restore point is due")))
    newest, done = driver.newest, driver.done
    if newest is not None and newest.batch > done.batch:
        return RollbackPoint.before(newest, done, tasks)
    ends = driver.offset_tracker.ends if newest is None else {r.slot: r.end for r in newest.ranges}
    return RollbackPoint(done.batch, done.progress, {str(slot): end for slot, end in ends.items()}, tasks)
