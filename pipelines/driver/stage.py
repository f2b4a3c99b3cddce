"""Drives one stage through the steps of a batch (docs/architecture.md). `driver/query.py` decides when they are taken.

    1 own      "driver started": the record's offset is the epoch
    2 plan     "planned b": fixes the batch's source offsets and time under the plan's hash
    3 stage    the runner computes the batch and stages it on the store servers (`driver/batch_runner.py`)
    4 commit   each task that has rows commits in one Kafka transaction; 5 apply is the server's
    6 finish   "done b", together with the source offsets of the consumer group

The batches topic holds everything that a later driver needs.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from functools import cached_property

import structlog
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException

from pipelines.driver.batch_log import BatchLogWriter
from pipelines.driver.batch_runner import BatchRunner
from pipelines.driver.evidence import Evidence
from pipelines.driver.poison_records import excluding, replay_without_poison_records, without_poison_records
from pipelines.driver.prefetch import Prefetcher
from pipelines.driver.retries import BatchAttempt, Committed, Failed, Replanned, first_attempt, next_attempt
from pipelines.driver.samples import Samples
from pipelines.driver.services import Services
from pipelines.driver.shrink_batch import offsets_that_fit, shortened
from pipelines.driver.tasks import StageTasks, TaskMetrics
from pipelines.engine.clock import Progress
from pipelines.engine.data_errors import cause_of, data_error
from pipelines.engine.job import StagedBatch
from pipelines.engine.local import NotComputed
from pipelines.engine.record_size import ResultLimit
from pipelines.engine.runners import Runner
from pipelines.engine.sink_runner import RetryLater
from pipelines.engine.user_errors import NoWitness, Outage, Unconfirmed, blameless
from pipelines.metastore.deploy import DeployedStage
from pipelines.operators.blame import USER_CODE
from pipelines.operators.failed_rows import Judge
from pipelines.plan.stage import SCRIPT
from pipelines.plan.table_inputs import orders_moved_keys
from pipelines.sources.batch_sizer import batch_sizer_of
from pipelines.sources.inputs import StageSources
from pipelines.sources.offset_tracker import OffsetTracker
from pipelines.sources.replays import ReplayReader
from pipelines.sources.time_alignment import TimeCut
from pipelines.spark.session import SparkNotStarted
from statestore.errors import Unavailable, text_of
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.log.batch_log import Done, Planned, Range, Recompute, count_offsets
from statestore.runtime.clock import now_ms

log = structlog.get_logger()
# The pause between retries of an unavailable sink, or of failing user code, doubles from the first to the longest.
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 30.0
# How often a run to the end of its input tries a batch whose user code fails through no record's fault.
_UNTIL_END_TRIES = 3
# Above this commit load, a batch of twice the size would be close to the transaction timeout.
_NEAR_LIMIT = 0.35
# Above this commit load, tasks commit in turn. By default that is five minutes, and brokers allow a transaction fifteen.
_IN_TURN_LOAD = 10.0
_DETAILS_MAX = 4_000
# While Spark starts, a batch is planned to fill this share of `small_batch_bytes`, since record sizes are estimates.
# It is not cut below this many records for that reason: such large records are left to Spark.
_COLD_BYTES_SHARE = 0.8
_COLD_RECORDS = 30_000


class BatchAborted(Exception):
    """The current batch was aborted because the driver is stopping. It stays planned, and the next driver runs it."""


@dataclass(frozen=True)
class StageRun:
    """One finished batch of one stage. `searched_s` is the time spent on poison records and on discarded attempts."""

    planned: Planned
    staged: StagedBatch
    task_metrics: TaskMetrics
    dead_letters: int = 0
    commit_seconds: float = 0.0
    searched_s: float = 0.0


class StageDriver:
    """Runs the batches of one stage.

    The query sets `stopping` to stop after the current batch, and `aborted` to abort that batch.
    """

    def __init__(
        self,
        deployed: DeployedStage,
        runner: Runner,
        services: Services,
        stopping: threading.Event,
        aborted: threading.Event,
    ) -> None:
        self.deployed = deployed
        self.stage = deployed.stage
        self.stopping = stopping
        self.aborted = aborted
        # The newest planned batch and the newest finished one.
        self.newest: Planned | None = None
        self.done = Done()
        # The offsets at which this driver's first batch began, by slot.
        self.began_at: dict[int, int] = {}
        # Why a sink or user code blocks the current batch; empty if it is not blocked.
        self.waiting_for = ""
        # The last failed attempt at the current batch that no record has caused; empty if there was none.
        self.failure = ""
        self.outlasts_outages = False
        self._searched_s = 0.0
        self.services = services
        self._settings = services.settings
        self._traces = services.traces
        self._kafka = self._settings.kafka_config()
        self._admin = Admin(self._kafka)
        self.batch_log = BatchLogWriter(deployed, self._kafka, attempts=self._settings.batch_attempts)
        self.sources = StageSources(self.stage, self._settings)
        self.sizer = batch_sizer_of(self.stage, self._settings)
        is_join = len(self.stage.inputs) > 1
        aligns_time = self.stage.aligns_time or orders_moved_keys(self.stage)
        by_time = TimeCut(self.sources.first_at, now_ms(), whole_ms=is_join) if aligns_time else None
        self.cut = None if by_time is None else by_time.shortened
        self.offset_tracker = OffsetTracker(self.sources, self.sizer, by_time)
        self.replays = ReplayReader(deployed.pipeline, self.stage, deployed.identity, self._admin, self._kafka)
        self.batch_runner = BatchRunner(
            deployed, runner, self.sources, self.replays, services, aborted, Samples([self])
        )
        self.tasks = StageTasks(self.stage.name, self.stage.tasks, services.servers, self._traces)
        self.prefetcher = Prefetcher(self.stage.name, self.batch_runner.cancel)
        self.log = log.bind(pipeline=deployed.pipeline, query=self.stage.name)

    @property
    def batch(self) -> int:
        """The newest planned batch; -1 if there is none."""
        return -1 if self.newest is None else self.newest.batch

    @property
    def may_shorten(self) -> bool:
        """Whether this stage of a query may shrink a planned batch to fewer records.

        A sink may not. Nor may any stage but the first, because it must read all that the stage before it committed.
        """
        return not self.stage.upstream and not self.batch_runner.is_sink

    @property
    def cold_start_limit(self) -> int | None:
        """The offset limit that keeps a batch small enough for the driver while Spark warms up, or else None."""
        limit = self.batch_runner.cold_start_limit
        record_bytes = self.sizer.bytes_of(1)
        fit = _COLD_BYTES_SHARE * self._settings.small_batch_bytes / record_bytes if record_bytes else 0
        return None if limit is None else min(limit, max(int(fit), _COLD_RECORDS))

    def own(self) -> None:
        """Take ownership of the stage by fencing earlier drivers, and assign its tasks to the store servers."""
        self.sources.refresh_metadata()
        self._refresh_size_limits()
        past = self.batch_log.own()
        epoch = self.batch_runner.epoch = self.tasks.epoch = self.batch_log.epoch
        self.log = self.log.bind(epoch=epoch)
        self.done = past.finished
        if past.planned is not None:
            self._advance_to(past.planned)
            self.sources.require_same(past.planned)
        self.log.info("took ownership of the query", newest_batch=self.batch, done=self.done.batch)
        self.services.servers.assign(self.deployed.task_specs(self._settings.states), epoch)

    def track_partitions(self) -> None:
        """Initialize the read position of every input partition, including new ones."""
        self.offset_tracker.track_partitions(
            self.sources.begins(), first=self.newest is None, starts=self.sources.starts
        )

    def traced(self, planned: Planned) -> AbstractContextManager[object]:
        """A context manager that records a tracing span for one batch, tagged with pipeline, stage, batch and epoch."""
        at = {"pipeline": self.deployed.pipeline, "query": self.stage.name}
        return self._traces.span("batch", **at, batch=planned.batch, epoch=self.batch_log.epoch)

    def next_plan(
        self,
        ranges: tuple[Range, ...],
        *,
        recompute: Recompute | None = None,
        replay: Range | None = None,
        processing_ms: int | None = None,
        upstream: Progress | None = None,
        trigger: Mapping[str, int] | None = None,
    ) -> Planned:
        """Build the plan of the stage's next batch: its number, offset ranges, watermarks and processing time.

        The processing time defaults to now. `trigger` holds values that are stored with the watermarks and describe the
        Spark-style micro-batch that this batch is part of.
        """
        newest = self.newest or Planned(-1, "", ())
        batch = newest.batch + 1
        floor = newest.next_floor
        cut = newest.cut
        if self.offset_tracker.is_cut:
            # A source was truncated. After a rewind to an earlier batch, the query would skip new records that reuse
            # the lost offsets.
            floor = cut = batch
        return Planned(
            batch,
            self.batch_log.hash,
            ranges,
            self.offset_tracker.lost,
            recompute=recompute,
            floor=floor,
            cut=cut,
            processing_ms=max(now_ms(), newest.processing_ms) if processing_ms is None else processing_ms,
            marks=self.batch_runner.runner.clock.marks_in(trigger or {}, self.done.progress, upstream),
            replay=replay or newest.next_replay,
        )

    def plan(self, planned: Planned) -> None:
        """Write a batch's plan to the batch log, and advance the read positions to its end."""
        with self._traces.span("plan", batch=planned.batch):
            self.batch_log.plan(planned)
        self._advance_to(planned)

    def _advance_to(self, planned: Planned) -> None:
        self.newest = planned
        self.offset_tracker.advance_to(planned)
        self.replays.taken = planned.next_replay

    def run(self, planned: Planned, before_commit: Callable[[StagedBatch], None] = lambda _: None) -> StageRun:
        """Stage, commit and finish a planned batch, with up to `batch_attempts` attempts.

        While user code fails through no record's fault, it starts over with backoff.
        """
        self.began_at = self.began_at or {r.slot: r.start for r in planned.ranges}
        self._searched_s = 0.0
        failed: Unconfirmed | None = None
        tries = 0
        started = time.monotonic()
        try:
            while True:
                self.batch_runner.judge = Evidence(self, planned, tries)
                try:
                    with self.tasks.pinned():
                        return self._run(planned, before_commit, failed)
                except Unconfirmed as error:
                    # The first failure of a SQL function only shows that it needs witnesses.
                    if not isinstance(error, NoWitness) or isinstance(failed, NoWitness):
                        tries += 1
                        self._back_off(planned, error, tries)
                    failed = error
                    planned = self.newest or planned
                    self._searched_s = time.monotonic() - started
        finally:
            self.waiting_for = ""
            self.batch_runner.judge = Judge()

    def _back_off(self, planned: Planned, error: Unconfirmed, tries: int) -> None:
        """Report a failure of user code and pause, or raise it if the batch must not wait any longer."""
        if planned.recompute is not None or (tries == _UNTIL_END_TRIES and not self.outlasts_outages):
            raise error
        self.waiting_for = f"query {self.stage.query} is retrying: {error}"
        self.log.warning("user code failed; retrying the batch", batch=planned.batch, **error.fields)
        if self.stopping.wait(min(_FIRST_PAUSE_S * 2 ** min(tries - 1, 16), _LONGEST_PAUSE_S)):
            raise BatchAborted from error

    def _run(
        self, planned: Planned, before_commit: Callable[[StagedBatch], None], failed: Unconfirmed | None
    ) -> StageRun:
        """Make the attempts at a batch. `failed` is what has ended the previous ones, if there were any."""
        fits = self.sizer.bytes_of(count_offsets(planned.ranges)) <= self._settings.small_batch_bytes
        first = first_attempt(planned, is_small=fits and self.batch_runner.is_small(planned))
        attempt = replace(first, logs_plan=failed is not None, finds_witnesses=isinstance(failed, NoWitness))
        started = time.monotonic() - self._searched_s
        while not isinstance(outcome := self._attempt(attempt, before_commit), Committed):
            self._searched_s = time.monotonic() - started
            is_cold = self.batch_runner.cold_start_limit is not None
            attempt = next_attempt(attempt, outcome, attempts=self._settings.batch_attempts, is_spark_cold=is_cold)
        task_metrics = self.finish(attempt.planned)
        is_retry = attempt.planned.restarts > 0 or attempt.number > first.number or failed is not None
        letters = outcome.staged.letters(is_retry=is_retry)
        return StageRun(
            attempt.planned, outcome.staged, task_metrics, letters, outcome.commit_seconds, self._searched_s
        )

    def _attempt(
        self, attempt: BatchAttempt, before_commit: Callable[[StagedBatch], None]
    ) -> Committed | Replanned | Failed:
        """Make one attempt at a batch. Raises if it fails and no other should follow."""
        if self.aborted.is_set():
            raise BatchAborted
        try:
            return self._take_steps(attempt, before_commit)
        except SparkNotStarted as error:
            # A retry would fail the same way.
            if self.aborted.is_set():
                raise BatchAborted from error
            raise
        except (PySparkException, Py4JJavaError, Unavailable) as error:
            reason = self._failed(attempt.planned, error, attempt.number)
            return Failed(
                needs_spark=reason is not None or isinstance(error, NotComputed),
                has_poison=reason is not None and self._may_search(attempt.planned, reason),
            )

    def _take_steps(self, attempt: BatchAttempt, before_commit: Callable[[StagedBatch], None]) -> Committed | Replanned:
        planned = attempt.planned
        # 2 Plan, if the plan has changed.
        if attempt.logs_plan:
            self.plan(planned)
        if attempt.failpoint:
            reach(attempt.failpoint)
        if attempt.finds_witnesses:
            self.batch_runner.samples.find_witnesses()
        if attempt.searches:
            return Replanned(self._exclude_poison_records(planned), is_logged=True)
        # 3 Stage.
        with self._traces.span("stage", batch=planned.batch, attempt=attempt.number):
            staged = self._stage_or_exclude(planned, attempt.number, small=attempt.in_driver)
        if isinstance(staged, Planned):
            return Replanned(staged, failpoint="driver.refused")
        if (shorter := self._shorter(planned, staged)) is not None:
            return Replanned(shorter, failpoint="driver.shortened")
        # 4 Commit.
        before_commit(staged)
        started = time.monotonic()
        is_last = 1 < attempt.number == self._settings.batch_attempts
        self.tasks.commit(planned, staged, in_turn=is_last or staged.commit_load > _IN_TURN_LOAD)
        return Committed(staged, time.monotonic() - started)

    def _may_search(self, planned: Planned, reason: str) -> bool:
        """Whether to search the source records of a batch that has failed for this reason."""
        if not (self.may_shorten and self._writes_dead_letters(planned)):
            return False
        # Spark has no limit on the size of state, so ours must not cost a script a record.
        if self.stage.kind == SCRIPT and f"topic=`{self.deployed.changelog_topic}`" in reason:
            return False
        # A partly committed batch can exclude no record. Its user code has succeeded on all of them, and may do so again.
        return not (reason.startswith(USER_CODE) and self.tasks.may_have_committed(planned, "failed"))

    def _stage_or_exclude(self, planned: Planned, attempt: int, *, small: bool) -> StagedBatch | Planned:
        """Stage the batch. If a script's code fails on source records, return a new plan that excludes them instead."""
        started = time.monotonic()
        try:
            begun = self.prefetcher.take(planned) or (self.batch_runner.small(planned, attempt) if small else None)
            return begun or self._stage(planned)
        except (PySparkException, Py4JJavaError) as error:
            if not (self.batch_runner.isolates and self._writes_dead_letters(planned) and data_error(error)):
                raise
        try:
            # A replay's plan names offsets of the replay topic, so it is left to `_exclude_poison_records`.
            max_records = self._settings.poisoned_records_max
            is_searched = self.may_shorten and not planned.is_replay
            found = self.batch_runner.failing_records(planned, max_records) if is_searched else []
            if not found:
                self._refresh_size_limits()
                return self.batch_runner.isolated(planned)
            self.tasks.require_uncommitted(planned)
            left = excluding(planned, found, is_cut=len(found) == max_records)
            self._log_poison_records(left)
            return left
        finally:
            self._searched_s += time.monotonic() - started

    def _shorter(self, planned: Planned, staged: StagedBatch) -> Planned | None:
        """A shorter batch, if a task could not commit the staged one within the transaction timeout.

        Once one task has committed, the others must commit the same offsets. So this is decided before the first commit.
        """
        is_live = planned.recompute is None and not planned.is_replay
        load = staged.commit_load if self.may_shorten and is_live else 0.0
        self.limit_batches(planned, load)
        if load <= 1:
            return None
        shorter = shortened(planned, self.cut, offsets_that_fit(planned, load))
        offsets = count_offsets(shorter.ranges)
        if offsets >= count_offsets(planned.ranges) or self.tasks.may_have_committed(planned, "is too large"):
            self.log.warning("batch needs a longer transaction timeout", batch=planned.batch, load=round(load, 1))
            return None
        self.log.warning("shortening a batch to fit the transaction timeout", batch=planned.batch, offsets=offsets)
        return shorter

    def limit_batches(self, planned: Planned, load: float) -> None:
        """Keep later batches within the transaction timeout, given the commit load that this one has in any stage."""
        if load > _NEAR_LIMIT:
            # The batch sizer may double its limit after this batch.
            self.sizer.lower_limit(max(1, offsets_that_fit(planned, load) // 2))

    def _writes_dead_letters(self, planned: Planned) -> bool:
        """Whether failing records become dead letters.

        They always do in a replay, so that a bad correction cannot stop the query.
        """
        return self.services.with_defaults(self.stage).on_error == "dead-letter" or planned.is_replay

    def _stage(self, planned: Planned) -> StagedBatch:
        """Stage the batch, and wait for as long as a sink is unavailable."""
        pause_s = _FIRST_PAUSE_S
        before = self.waiting_for
        try:
            while True:
                try:
                    return self.batch_runner.stage(planned)
                except RetryLater as error:
                    self.waiting_for = str(error)
                    self.log.warning("sink is unavailable; retrying", batch=planned.batch, error=str(error))
                    if self.stopping.wait(pause_s):
                        raise BatchAborted from error
                    self.batch_log.require_newest()
                    pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        finally:
            self.waiting_for = before

    def _failed(self, planned: Planned, error: Exception, attempt: int) -> str | None:
        """Handle a failed batch attempt: prepare the retry, or raise if no attempt is left.

        Returns the failure reason if a record caused it. Raises `Unconfirmed` if the batch should wait for its user code.
        """
        self.prefetcher.drop()
        if self.aborted.is_set():
            raise BatchAborted from error
        self.batch_log.require_newest()
        if self.batch_runner.is_sink and not isinstance(error, Unavailable):
            raise error
        cause = cause_of(error)
        reason = data_error(error, self.services.masked)
        is_last = attempt == self._settings.batch_attempts
        fields = {"error": reason or cause}
        unconfirmed = blameless(error, self.services.masked)
        if is_last and self.batch_runner.isolates and reason is not None and reason.startswith(USER_CODE):
            unconfirmed = Unconfirmed.of(reason, "no single record makes it fail")
        if unconfirmed is not None and (isinstance(unconfirmed, Outage) or self._writes_dead_letters(planned)):
            raise unconfirmed from None
        if not isinstance(error, Unavailable) and (reason is None or is_last):
            # Spark's own report of the failed task is not logged.
            fields["details"] = self.services.masked(text_of(error))[:_DETAILS_MAX]
        self.log.warning("batch attempt failed", batch=planned.batch, attempt=attempt, **fields)
        if reason is None and not isinstance(error, NotComputed):
            self.failure = f"query {self.stage.query} is retrying batch {planned.batch}: {self.services.masked(cause)}"
        if is_last:
            raise Unavailable(
                "batch failed",
                query=self.stage.name,
                batch=planned.batch,
                attempts=attempt,
                error=reason or cause,
                hint=self.tasks.hint(planned),
            ) from error
        if reason is not None:
            # It may be a result that was too large for its topic, whose limit may have been raised since.
            self._refresh_size_limits()
        self.tasks.open(f"batch {planned.batch} failed: {cause}")
        return reason

    def _exclude_poison_records(self, planned: Planned) -> Planned:
        """Find the records that make the batch fail, and plan it again without them, under the same number."""
        self.tasks.require_uncommitted(planned)
        # Retention may have deleted records since, and a search would blame those that are left.
        self.sources.deleted({r.slot: r.start for r in planned.ranges}, self.sources.begins())
        max_records = self._settings.poisoned_records_max
        stateless = self.stage.stateless
        judge = self.batch_runner.judge if self.batch_runner.isolates else None
        if planned.is_replay:
            left = replay_without_poison_records(
                planned, self.batch_runner.failure, max_records=max_records, stateless=stateless, judge=judge
            )
        else:
            left = without_poison_records(
                planned,
                self.batch_runner.failure,
                max_records=max_records,
                stateless=stateless,
                cut=self.cut,
                judge=judge,
            )
        if left == planned:
            self.log.warning("batch did not fail again during the search for poison records", batch=planned.batch)
            # An earlier search may have committed a different plan whose acknowledgement was lost.
            self.plan(planned)
            return planned
        self._log_poison_records(left)
        self.plan(left)
        reach("driver.refused")
        return left

    def _log_poison_records(self, left: Planned) -> None:
        self.log.error(
            "sending poison records to the dead-letter topic",
            batch=left.batch,
            records=len(left.refused),
            offsets=count_offsets(left.ranges),
            first=asdict(left.refused[0]) if left.refused else None,
        )

    def finish(self, planned: Planned) -> TaskMetrics:
        """Write the "done" record of a batch that every task with rows has committed. Returns the tasks' metrics."""
        with self._traces.span("finish", batch=planned.batch):
            # The servers also know the notes of tasks that committed in an earlier attempt.
            task_metrics = self.tasks.running(f"batch {planned.batch} was not applied")
            notes = [task.get("notes", {}) for task in task_metrics]
            progress = self.batch_runner.runner.clock.progress(self.done.progress, planned.all_marks, notes)
            done = Done(planned.batch, progress, self._internal_ends())
            self.batch_log.finish(planned, done)
        self.done = done
        self.failure = ""
        return task_metrics

    def _internal_ends(self) -> tuple[int, ...]:
        if not self.stage.output.internal:
            return ()
        # Not the stable ends: brokers write a transaction's markers after its commit has returned.
        ends = self._admin.ends(self.stage.output.topic, partitions=self._internal_partitions)
        return tuple(ends[partition] for partition in range(self._internal_partitions))

    @cached_property
    def _internal_partitions(self) -> int:
        """The internal topic has more partitions than the stage has tasks after a rescale to fewer."""
        found = self._admin.describe([self.stage.output.topic]).get(self.stage.output.topic)
        return max(self.stage.tasks, 0 if found is None else found.partitions)

    def _refresh_size_limits(self) -> None:
        """Read again from Kafka the largest record size that the changelog topic and the output topic accept."""
        self.batch_runner.states = ResultLimit.of(self.deployed.changelog_topic, self._admin, self._kafka)
        if self.stage.output.topic:
            self.batch_runner.results = ResultLimit.of(self.stage.output.topic, self._admin, self._kafka)

    def close(self) -> None:
        """Close the stage's producer and threads."""
        self.prefetcher.close()
        self.batch_log.close()
