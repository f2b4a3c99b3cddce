"""How far back a rewind of a pipeline would be accepted, as far as that shows without Spark and without building a store."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from ops.undo.planner import no_point, time_after
from ops.undo.unseen_queries import require_started
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import OTHER_EDIT, OTHER_WRITER, StandingWarnings
from pipelines.plan.targets import is_declarable
from pipelines.scripts.deployment.declared_tables import Targets, writes_advice
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.lineage import definitions_with, records_of, stream_readers
from pipelines.tables.base import is_of_function
from pipelines.undo.points import mark_of
from pipelines.undo.queries import RewindableQuery, queries_of
from pipelines.undo.readers import require_no_stream, why_not_taken
from pipelines.undo.sink_plan import Effect, plain_sink_plan
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.snapshots.points import PointEntry, RestorePoint


@dataclass(frozen=True)
class Reach:
    """The earliest time that a rewind accepts; None if it accepts none, or if that is not known.

    `reason` says why there is none, or why older restore points are rejected. With `has_tables`, the rewind also
    depends on tables or folders, which have not been read. `limits` are sentences about what its drivers have seen of them.
    """

    earliest_ms: int | None
    reason: str = ""
    is_known: bool = True
    has_tables: bool = False
    limits: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The reach in a sentence or two."""
        if not self.is_known:
            return f"The reach of a rewind is unknown: {self.reason}."
        if self.earliest_ms is None:
            return f"A rewind is not possible: {self.reason}."
        limit = f" Older restore points are rejected: {self.reason}." if self.reason else ""
        tables = (
            " Tables are not checked here for other writers, their readers or VACUUM; a dry run does that."
            * self.has_tables
        )
        known = "".join(f" {each}" for each in self.limits)
        return f"A rewind reaches back to {time_after(self.earliest_ms)}.{limit}{known}{tables}"

    def to_json(self) -> dict[str, Any]:
        return {"earliest_ms": self.earliest_ms, "reason": self.reason or None, "text": self.text}


def reach_of(settings: Settings, registry: Registry, row: PipelineDefinition) -> Reach:
    """The pipeline's reach. For each query it lists the points, and reads about ten of a week's."""
    if settings.agent and not settings.snapshot_url:
        return Reach(None, "the restore points are on the agent's disk; set snapshot_url", is_known=False)
    try:
        row.require_no_rewind()
        require_started(registry, row)
        queries = queries_of(with_short_timeout(settings), registry, row).values()
        oldest = [_oldest_accepted(query) for query in queries if query.has_run()]
    except RollforwardError as error:
        return Reach(None, _reason(error), is_known=not isinstance(error, Unavailable))
    if not oldest:
        return Reach(None, "the pipeline has not run yet")
    # A query that can go back to its start does not limit the others.
    limits = [(point.at_ms, reason) for point, reason in oldest if point.batch >= 0 or reason]
    earliest_ms, reason = max(limits, default=(min(point.at_ms for point, _ in oldest), ""))
    has_tables = any(each.tables or each.outputs for each in records_of(row))
    return Reach(earliest_ms, reason, has_tables=has_tables, limits=tuple(_limits(registry, row)))


def _limits(registry: Registry, row: PipelineDefinition) -> Iterator[str]:
    for record in records_of(row):
        if advice := writes_advice(record.name, Targets(record.declared_tables, record.seen_targets)):
            yield advice
    yield from (
        each.text for each in StandingWarnings(registry.engine).of(row) if each.kind in (OTHER_WRITER, OTHER_EDIT)
    )


def _removes_rows(query: RewindableQuery, point: RestorePoint) -> bool:
    """Without a promise on the rewind's line."""
    return (mark := mark_of(point)) is not None and (not is_of_function(mark) or bool(query.record.declared_tables))


def _oldest_accepted(query: RewindableQuery) -> tuple[PointEntry, str]:
    """The oldest point that the query can go back to, and what rules out the one before it. Raises if there is none."""
    restore = cache(partial(query.rewindable, None, overwrites_rows=_overwrites_rows(query)))

    @cache
    def refusal(entry: PointEntry) -> RollforwardError | None:
        point = query.read(entry)
        if not _removes_rows(query, point):
            return restore(removes_rows=False).refusal(point)
        return restore(removes_rows=True).refusal(point) or query.backfill_refusal(point)

    if not (points := query.points):
        raise no_point(query)
    if (error := refusal(points[-1])) is not None:
        raise error
    if query.row.script is not None and _removes_rows(query, query.read(points[-1])):
        targets = Targets(query.record.declared_tables, query.record.seen_targets)
        if others := [each for each in targets.undeclared if not is_declarable(each)]:
            raise InvalidInput(f"its foreachBatch function has written to {', '.join(others)}", query=query.name)
        if (verdict := query.record.verdict) is not None and verdict.sink_obstacle:
            raise InvalidInput(verdict.sink_obstacle, query=query.name)
        rows = definitions_with(query.registry, query.row)
        for location in query.record.outputs:
            taken = [each.name for each in stream_readers(rows, location) if not why_not_taken(each, location)]
            require_no_stream(query.registry, query.row, query.name, location, taken)
    # What rules out a point also rules out the older ones.
    first = bisect_left(points, True, key=lambda entry: refusal(entry) is None)
    error = refusal(points[first - 1]) if first else None
    return points[first], "" if error is None else _reason(error)


def _overwrites_rows(query: RewindableQuery) -> bool:
    if query.row.script is None:
        return False
    script, stages = Script.from_json(query.row.script), [each.stage for each in query.stages]
    return plain_sink_plan(script, query.record, stages, is_safe=True).effect is Effect.RESENT


def _reason(error: RollforwardError) -> str:
    about = ", ".join(f"{name} {error.fields[name]}" for name in ("query", "topic") if name in error.fields)
    reason = str(error.fields.get("reason", error.message))
    return f"{reason} ({about})" if about else reason
