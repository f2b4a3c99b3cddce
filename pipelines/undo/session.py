"""Answers the three `calls` for one pipeline. For a script, it lives in the child process that has run that script."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, cached_property, partial
from typing import Any

from pipelines.config.settings import Settings
from pipelines.metastore.function_calls import FunctionHistory
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.replay import ReplayVerdict
from pipelines.plan.sql_plan import result_query, sql_plan_of
from pipelines.plan.sql_replay import sql_verdict
from pipelines.scripts.deployment.lineage import definitions_with, streams_from_tables
from pipelines.tables.base import is_of_function
from pipelines.tables.sources import CommitCache, pinned_versions
from pipelines.undo import calls, checkpoints, reader_checks, sinks, verdicts
from pipelines.undo.aliases import aliases_of
from pipelines.undo.backfills import owed_backfills
from pipelines.undo.calls import Description, Findings, NewRewind, Question, Scope
from pipelines.undo.differences import cut_back_tables, keeps_rows, listings_of, of_joiners
from pipelines.undo.found import FoundQuery
from pipelines.undo.function_tables import (
    check_tables,
    declared_since,
    is_declared,
    lacks_marks,
    require_followed,
    undeclared_since,
    with_promised,
    with_unknown_commands,
)
from pipelines.undo.points import mark_of
from pipelines.undo.queries import RewindableQuery
from pipelines.undo.query_plan import Difference, OwedBackfill, QueryPlan
from pipelines.undo.readers import with_spark_readers
from pipelines.undo.set_aside import set_aside_notes
from pipelines.undo.shapes import keys_of, shape_of
from pipelines.undo.sink_plan import SinkPlan, sql_sink_plan
from pipelines.undo.sql_sinks import sql_copies
from statestore.snapshots.points import RestorePoint

# Finds a query in the script, by its name.
Find = Callable[[str], FoundQuery]


class UndoSession:
    """The `Session` for the definition `row`, whose code will replay. A SQL pipeline has nothing to `find`."""

    def __init__(
        self, settings: Settings, registry: Registry, row: PipelineDefinition, find: Find | None = None
    ) -> None:
        self.row = row
        self._settings, self._registry, self._find = settings, registry, find
        self._commits = CommitCache()

    def describe(self, query: str, question: Question) -> Description:
        """See `Session`."""
        found = self._found(query)
        return Description(
            {each: aliases_of(found, self._registry, each) for each in question.tables},
            shape_of(found) if question.shape else None,
            None if question.key is None else keys_of(found, question.key),
        )

    def check(self, query: str, check: calls.Check) -> Findings:
        """See `Session`."""
        deployed = RewindableQuery.of(self._settings, self._registry, self.row, query)
        promised = check.scope.promised if isinstance(check, NewRewind) else ()
        planner = _Planner(deployed, cache(self._found), promised)
        with self._commits.used():
            match check:
                case NewRewind():
                    return planner.new_rewind(check)
                case calls.StoredRewind():
                    deployed.require_replayable(check, self._found(query))
                    return Findings(check.plan)
                case calls.Recovery():
                    return Findings(planner.keeping_rows(check.body, check.point))

    def restore(self, query: str, step: calls.Step[Any]) -> Any:
        """See `Session`."""
        found = self._found(query)
        with self._commits.used():
            match step:
                case calls.HoldReader():
                    return reader_checks.hold(found, step)
                case calls.RestoreTable():
                    sinks.require_unread(found, self._registry, step.location, step.mark, step.readers)
                    return sinks.restore_marked(found, step.mark, step.rewind_id)
                case calls.MoveCheckpoint():
                    return checkpoints.move(found, step)
        raise TypeError(step)

    def _found(self, query: str) -> FoundQuery:
        assert self._find is not None
        return self._find(query)


class _Planner:
    """One check of one query: its point, its sink, its input and state, and what can differ in its replay.

    promised: as in a `Scope`.
    """

    def __init__(self, query: RewindableQuery, find: Find, promised: Sequence[str] = ()) -> None:
        self._query, self._find, self._promised = query, find, promised
        self._settings, self._registry, self._row = query.settings, query.registry, query.row
        self._judged_again = cache(lambda name: verdicts.judged_again(find(name)))

    @cached_property
    def _found(self) -> FoundQuery:
        return with_promised(self._find(self._query.name), self._promised)

    @property
    def _found_on_spark(self) -> FoundQuery | None:
        return None if self._query.stages else self._found

    def new_rewind(self, check: NewRewind) -> Findings:
        query, is_reader = self._query, self._query.full_name in check.scope.readers
        sources = [each for each in check.undone if each.is_among(query.record.tables)]
        verdict = self._verdict() if is_reader or check.has_readers else None
        is_usable = partial(self._is_usable, check.body)
        if sources:
            point = reader_checks.point_before(query, self._found, check.allowed, sources, verdict, is_usable)
        elif check.allowed:
            usable = filter(is_usable, map(query.read, reversed(check.allowed)))
            point = next(usable, None) or query.read(check.allowed[-1])
        else:
            point = None
        plan, undone = None, []
        if point is not None:
            # Only now, or a point could be newer than its table.
            with pinned_versions():
                plan = self._plan(check.body, point, check.scope)
                marks = query.restored_marks(plan) if check.has_readers else []
                undone = [sinks.undone_by(self._found, self._registry, *each) for each in marks]
        elif sources:
            checkpoints.require_writable(self._found, is_moved=False)
        reader = reader_checks.reader_plan(query, sources) if is_reader else None
        failure = self._found.failure if streams_from_tables(self._row) else None
        return Findings(plan, reader, list(filter(None, undone)), verdict, failure)

    def _is_usable(self, body: PipelineBody, point: RestorePoint) -> bool:
        return not (lacks_marks(point) and is_declared(body, self._found.record))

    def keeping_rows(self, body: PipelineBody, point: RestorePoint) -> QueryPlan:
        """What going back to a point without a mark would repeat or lose, if no sink is restored."""
        return self._with_differences(QueryPlan(point, self._sink_plan(body, point, None), 0))

    def _verdict(self) -> ReplayVerdict | None:
        return self._judged_again(self._query.name) or self._query.record.verdict

    def _plan(self, body: PipelineBody, point: RestorePoint, scope: Scope) -> QueryPlan:
        query = self._query
        plan = query.check_replay(point, self._sink_plan(body, point, scope), self._found_on_spark)
        plan = self._with_differences(plan)
        query.require_writable()
        owed = owed_backfills(self._registry, self._row.name, query.name, point.at_ms)
        return replace(plan, owed=tuple(OwedBackfill(*each) for each in owed))

    def _sink_plan(self, body: PipelineBody, point: RestorePoint, scope: Scope | None) -> SinkPlan:
        """Without a `scope`, the tables of a function are not restored."""
        query, registry = self._query, self._registry
        if self._row.script is None:
            result = result_query(query.stages[-1].stage)
            assert result is not None
            topic = result.output_topic
            plan = sql_sink_plan(topic, is_table=result.changelog or not result.stateless)
            plan = replace(plan, copies=sql_copies(self._settings, registry.pipeline(self._row.name), self._row, topic))
            return with_spark_readers(registry, self._row, plan, topic)
        found, topic, stored = self._found, query.record.topic, point
        if scope is not None:
            point = sinks.with_doubt(point, body, self._row.script["code"], has_other_input=scope.has_other_input)
        mark = mark_of(point)
        plan = sinks.check_sink(
            found,
            registry,
            None if mark is None or is_of_function(mark) else mark,
            stages=[each.stage for each in query.stages],
            history=FunctionHistory.of(body, query.name),
            taken=() if scope is None else scope.readers,
        )
        sinks.require_complete_sink(found, point.at_ms)
        if scope is not None and scope.promised:
            require_followed(point)
        if scope is not None and (declared := declared_since(body, found.record, point)):
            plan = with_unknown_commands(check_tables(found, registry, body, point, declared, scope, plan), body, point)
        elif scope is not None and plan.needs_allow_repeats and found.record.declared.sink.is_batch_function:
            undeclared = undeclared_since(
                found, registry, body, stored, scope, partial(self._try_promise, body, stored)
            )
            plan = replace(plan, undeclared=undeclared)
        return with_spark_readers(registry, self._row, plan, topic) if topic else plan

    def _try_promise(self, body: PipelineBody, point: RestorePoint, scope: Scope) -> QueryPlan:
        return _Planner(self._query, self._find, scope.promised)._plan(body, point, scope)

    def _with_differences(self, plan: QueryPlan) -> QueryPlan:
        query, point = self._query, plan.point
        reasons = self._against_replay(point)
        own, notes = [Difference(query.full_name, reason) for reason in reasons], []
        if keeps_rows(self._row, query.name, plan.sink):
            # All of its rows stay, and the user has to accept that anyway.
            own, notes = [], [f"the replay can give other rows: {reason}" for reason in reasons]
        notes += set_aside_notes(self._settings, self._row, query.stages, point)
        of_sink = [Difference(query.full_name, reason) for reason in plan.sink.differences]
        tables = cut_back_tables(self._settings, self._row, query.name, plan.sink)
        rows = definitions_with(self._registry, verdicts.with_verdicts(self._row, self._judged_again)) if tables else []
        others = [each for location in tables for each in of_joiners(rows, location, self._aliases(location))]
        return replace(plan, notes=(*plan.notes, *notes), differences=(*own, *of_sink, *others))

    def _aliases(self, location: str) -> tuple[str, ...]:
        return () if self._row.script is None else aliases_of(self._found, self._registry, location)

    def _against_replay(self, point: RestorePoint) -> list[str]:
        """The reasons why the replay could lose rows."""
        query = self._query
        if self._row.script is None:
            plan = sql_plan_of(query.stages[-1].stage)
            assert plan is not None
            verdict = sql_verdict(plan)
            reasons = [cause.text for cause in verdict.against_rewinds]
        else:
            listings = listings_of(self._registry.pipeline(self._row.name), query.name)
            changes = partial(verdicts.changed_sides, self._found, listings, point.at_ms)
            verdict, reasons = verdicts.judged(query.record, self._judged_again(query.name), changes)
        return reasons + query.rewindable(self._found_on_spark, removes_rows=False).differences(point, verdict)
