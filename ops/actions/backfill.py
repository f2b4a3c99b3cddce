"""Requests a backfill from a pipeline's running driver and waits for the result."""

import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, replace
from typing import Any

from ops.actions.backfill_readers import sql_sink_readers
from ops.drivers import control
from ops.machine.environment import Progress, settings_now
from pipelines.backfill.readers import SinkReaders, rewrites, would_rewrite
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.recomputes import DONE, FAILED, WITHDRAWN, RecomputeRow, Recomputes
from pipelines.metastore.registry import RUNNING, PipelineDefinition, Registry
from pipelines.metastore.validate import require_writable
from pipelines.plan import Query
from pipelines.plan.backfills import (
    FUNCTION,
    BackfillOptions,
    BackfillPlan,
    allowing_differences,
    as_backfill_plan,
    backfill_plans,
    chosen_backfills,
)
from pipelines.plan.rejected_ranges import RangesRejected
from pipelines.plan.rejected_ranges import utc_text as utc_text
from pipelines.scripts.deployment.lineage import resolve_queries, sql_sinks_of
from statestore.errors import InvalidInput, Unavailable
from statestore.runtime.clock import Deadline

_POLL_S = 0.2
SHOWN_COUNTS = ("keys", "equal", "changed", "added", "removed", "expired", "state", "records", "slices")
_SENT_COUNTS = ("sent", "state", "records", "slices")
# By their counts: what a backfill with a declared key does not send.
_LEFT_OUT = {
    "ambiguous": ("key", "whose last row is ambiguous (see the driver's log)"),
    "null_keys": ("row", "with a null in the key"),
}
_NOT_PLAIN = "by default this pipeline backfills only its single-stage aggregations of one stream; add --all, or name it with --query"
_LEFT_OLDER = "the sink may now hold older rows than before; the query's next backfill repairs them"


class PipelineStopped(Unavailable):
    """The pipeline was stopped while a backfill was waiting for its driver or its SQL sink."""


@dataclass(frozen=True)
class BackfillResult:
    """The result of one query's backfill. `batch` is its last slice's batch, or None for a dry run.

    `counts` has the fields of `ComparisonCounts`: how many keys, or rows of a sink, were equal, changed, added or removed.
    A general backfill adds `state`, the corrected entries of state that is still open, and `unreplaced`. One through a
    query's function compares nothing, and counts the rows that it has `sent`.

    `warnings` say what can differ from a run without the backfill, in this query and in those that stream from its sink.
    """

    query: str
    period_from: str
    period_to: str
    dry_run: bool
    batch: int | None
    counts: dict[str, int]
    warnings: tuple[str, ...] = ()

    @classmethod
    def of(cls, row: RecomputeRow) -> BackfillResult:
        """Build a backfill's result from the slices of its request that have finished so far."""
        period = utc_text(row.from_ms), utc_text(row.next_ms)
        return cls(row.query, *period, row.dry_run, row.batch, row.counts, row.warnings)

    @property
    def corrected(self) -> int:
        """The number of keys that the backfill changed, added or removed."""
        return sum(self.counts.get(name, 0) for name in ("changed", "added", "removed"))

    @property
    def compares_rows(self) -> bool:
        """False if the rows were sent to a function, so that `corrected` does not count the repaired ones."""
        return "sent" not in self.counts

    @property
    def shown_counts(self) -> dict[str, int]:
        """The counts that the command's table and a Dagster run's log show, in their order."""
        names = SHOWN_COUNTS if self.compares_rows else (*_SENT_COUNTS, *self.left_out)
        return {name: self.counts.get(name, 0) for name in names}

    @property
    def left_out(self) -> dict[str, str]:
        """What the query's function was not sent, in words, by the name of its count."""
        return {
            name: f"{count:,} {noun}{'' if count == 1 else 's'} {which}"
            for name, (noun, which) in _LEFT_OUT.items()
            if (count := self.counts.get(name))
        }

    @property
    def warning(self) -> str:
        """Says what is left out, is removed from a sink without replacement, or can differ; empty if nothing is."""
        return " ".join(filter(None, (self._count_warning, *self.warnings)))

    @property
    def _count_warning(self) -> str:
        if expired := self.counts.get("expired"):
            return (
                f"The backfill of {self.query} cannot check or correct {expired:,} result{'' if expired == 1 else 's'} "
                "in windows older than the query's RETENTION, so it clears no late rows."
            )
        if left_out := " and ".join(self.left_out.values()):
            return f"The backfill of {self.query} {'would leave' if self.dry_run else 'left'} out {left_out}."
        if not (rows := self.counts.get("unreplaced")):
            return ""
        return (
            f"The backfill of {self.query} {'would delete' if self.dry_run else 'deleted'} {rows:,} "
            f"row{'' if rows == 1 else 's'} without replacement. The query does not give them, so another program or "
            "earlier code may have written them."
        )

    def to_json(self) -> dict[str, Any]:
        plain = asdict(self)
        return {**plain, **plain.pop("counts"), "corrected": self.corrected if self.compares_rows else None}


def plans_of(row: PipelineDefinition) -> dict[str, BackfillPlan]:
    """How each query of a deployed pipeline can be backfilled, by name."""
    return backfill_plans((each.stage for each in deployed_stages(row)), row.script)


def periods_of(
    registry: Registry, pipeline: str, query: str | None, options: BackfillOptions | None = None, *, every: bool = False
) -> list[BackfillPlan]:
    """The queries to backfill: the named one, or else those that `chosen_backfills` selects. Raises `InvalidInput`."""
    names = () if query is None else (query,)
    plans = plans_of(registry.pipeline(pipeline))
    allowed = _allowed_queries(registry, pipeline, options or BackfillOptions())
    return chosen_backfills(allowing_differences(plans, pipeline, allowed), names, options, every=every)


def _allowed_queries(registry: Registry, pipeline: str, options: BackfillOptions) -> tuple[str, ...]:
    return options.allow_differences and resolve_queries(registry.pipelines(), pipeline, options.allow_differences)


def skipped_queries(row: PipelineDefinition, chosen: Iterable[BackfillPlan]) -> dict[str, str]:
    """Why a backfill that names no query and no destination leaves out the others, by name."""
    names = {plan.name for plan in chosen}
    others = (plan for plan in plans_of(row).values() if plan.name not in names)
    return {plan.name: _NOT_PLAIN if plan.is_schedulable else plan.reason for plan in others}


def require_aligned(
    query: BackfillPlan | Query, from_ms: int, to_ms: int, options: BackfillOptions | None = None
) -> None:
    """Raise `InvalidInput` unless the query can be backfilled with these options, and the range is whole hours or days."""
    as_backfill_plan(query).require(options or BackfillOptions())
    plan = as_backfill_plan(query)
    if from_ms >= to_ms:
        hint = "--to is exclusive and must be later than --from"
        raise InvalidInput("time range is empty", start=utc_text(from_ms), end=utc_text(to_ms), hint=hint)
    if from_ms % plan.unit_ms or to_ms % plan.unit_ms:
        message = f"time range must consist of whole {plan.unit}s in UTC"
        raise InvalidInput(message, query=query.name, start=utc_text(from_ms), end=utc_text(to_ms))


def backfill(
    registry: Registry,
    pipeline: str,
    query: BackfillPlan | Query,
    *,
    from_ms: int,
    to_ms: int,
    dry_run: bool,
    timeout_s: float = 3600.0,
    on_progress: Progress = lambda _step, _detail: None,
    on_asked: Callable[[str], None] = lambda _id: None,
    published: bool = False,
    await_driver: bool = False,
    options: BackfillOptions | None = None,
    request_id: str = "",
    settings: Settings | None = None,
) -> BackfillResult:
    """Have the driver recompute a query's results from `from_ms` (inclusive) to `to_ms` (exclusive), and return the
    counts of keys that differed.

    `published` is for Dagster runs, which fill the partitions themselves. With `await_driver` the request waits for a
    driver if none runs now, and raises `PipelineStopped` once the pipeline is no longer meant to run. A call with the
    `request_id` of an earlier one only waits for that request. `settings`, by default this machine's, say where
    a SQL sink is.
    Raises `InvalidInput` where it cannot be computed, `Unavailable` when the pipeline does not run or gives no answer.
    """
    options = options or BackfillOptions()
    require_aligned(query, from_ms, to_ms, options)
    plan = as_backfill_plan(query)
    deployed = registry.pipeline(pipeline)
    allowed = _allowed_queries(registry, pipeline, options)
    options = replace(options, destination=options.destination or plan.destination, allow_differences=allowed)
    if deployed.script is None and f"{pipeline}.{plan.name}" in allowed:
        # Joined tables are all that can differ in a SQL query that has a backfill.
        options = replace(options, current_tables=True)
    if options.time_column and deployed.script is None:
        hint = "a SQL table's range applies to its window or date, and a stream's to ROWTIME"
        raise InvalidInput("--time-column is for PySpark scripts", pipeline=pipeline, hint=hint)
    if options.destination:
        with registry.engine.connect() as connection:
            require_writable(options.destination, Snapshot(connection))
    if not await_driver:
        deployed.require_no_rewind()
        _require_running(registry, pipeline)
    rows = Recomputes(registry.engine)
    readers = _sql_readers(registry, deployed, plan.name, options, settings)
    request = request_id
    if not request_id or rows.get(request_id) is None:
        if readers.protected and not dry_run:
            # A dry run compares the whole range, and raises if it finds a result to rewrite.
            backfill(
                registry,
                pipeline,
                plan,
                from_ms=from_ms,
                to_ms=to_ms,
                dry_run=True,
                timeout_s=timeout_s,
                on_progress=on_progress,
                await_driver=await_driver,
                options=options,
                settings=settings,
            )
        request = rows.ask(
            pipeline,
            query.name,
            from_ms=from_ms,
            to_ms=to_ms,
            dry_run=dry_run,
            deployed_at=deployed.deployed_at,
            published=published,
            options=options.to_json() or None,
            request_id=request_id,
        )
    on_asked(request)
    row = _wait(registry, rows, request, pipeline, timeout_s, on_progress, await_driver)
    if row.state == FAILED:
        changed = row.next_ms > from_ms and not dry_run
        error = InvalidInput(
            f"backfill failed; it is complete up to {utc_text(row.next_ms)}" if changed else "backfill failed",
            pipeline=pipeline,
            query=query.name,
            start=utc_text(from_ms),
            end=utc_text(to_ms),
            reason=row.error,
            hint=_LEFT_OLDER if plan.method == FUNCTION and row.batch is not None else "",
        )
        raise error if row.rejected is None else RangesRejected.of(error, row.rejected)
    return _with_readers(BackfillResult.of(row), readers)


def _sql_readers(
    registry: Registry, row: PipelineDefinition, query: str, options: BackfillOptions, settings: Settings | None
) -> SinkReaders:
    """The queries that stream from the SQL sinks to which the backfill's corrections are copied."""
    if options.destination or not (sinks := sql_sinks_of(row, query)):
        return SinkReaders()
    readers = sql_sink_readers(registry.pipelines(), sinks, settings or settings_now())
    return SinkReaders(readers, options.allow_differences)


def _with_readers(result: BackfillResult, readers: SinkReaders) -> BackfillResult:
    """The result with its effect on these readers. Raises `InvalidInput` for a dry run whose corrections would break one."""
    if not (rewritten := result.corrected - result.counts.get("added", 0)):
        return result
    if result.dry_run:
        readers.require_none_protected(would_rewrite(rewritten))
    warnings = readers.warnings(rewrites(result.query, dry_run=result.dry_run))
    return replace(result, warnings=(*result.warnings, *warnings))


def _require_running(registry: Registry, pipeline: str) -> None:
    if control.status(registry, pipeline).state not in ("starting", "recovering", "running"):
        raise Unavailable(
            "pipeline is not running, and a backfill needs its driver",
            pipeline=pipeline,
            hint=f"run `rollforward start {pipeline}`",
        )


def _wait(
    registry: Registry,
    rows: Recomputes,
    request: str,
    pipeline: str,
    timeout_s: float,
    on_progress: Progress,
    until_stop: bool,
) -> RecomputeRow:
    """Wait until the request is done or has failed.

    If the driver dies, keep waiting: the next driver resumes the request.
    """
    deadline = Deadline(timeout_s)
    while True:
        row = rows.get(request)
        if row is None:
            raise Unavailable("backfill request is missing from the database", request=request, hint="run it again")
        if row.state in (DONE, FAILED):
            return row
        if row.state == WITHDRAWN:
            raise Unavailable("backfill was cancelled", pipeline=pipeline, query=row.query, hint="run it again")
        status = control.status(registry, pipeline)
        # A pipeline that a rescale has stopped is started again.
        if until_stop and status.desired != RUNNING and not registry.pipeline(pipeline).is_wanted:
            fate = "is cancelled" if rows.withdraw(request) else "continues at the next start"
            raise PipelineStopped(f"pipeline was stopped; the backfill {fate}", pipeline=pipeline, query=row.query)
        state = status.state
        progress = f", done up to {utc_text(row.next_ms)}" if row.next_ms > row.from_ms else ""
        on_progress(row.query, f"{row.state}{progress}; pipeline {state}")
        if deadline.has_passed:
            withdrawn = rows.withdraw(request)
            raise Unavailable(
                "backfill timed out and was cancelled" if withdrawn else "timed out waiting; the backfill continues",
                pipeline=pipeline,
                request=request,
                state=state,
                hint=f"check the pipeline with `rollforward top {pipeline} --once`",
            )
        time.sleep(_POLL_S)
