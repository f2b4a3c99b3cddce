"""Chooses each query's restore point, and runs all checks of a rewind. It changes nothing."""

import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from typing import TYPE_CHECKING

from ops.actions.replace import current_body
from ops.machine.environment import Progress
from ops.mailbox.group import assigned_agent
from ops.terminal.output import timestamp
from ops.undo.downstream import Member, plan_members, with_readers
from ops.undo.plan import Request, RewindPlan
from ops.undo.promises import promised_tables, require_taken
from ops.undo.scripts import Scripts
from ops.undo.stale_keys import note_stale_keys
from ops.undo.unseen_queries import require_started
from pipelines.config.settings import Settings
from pipelines.host.processes import own_agent
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.replacement import retired_stages
from pipelines.metastore.rewinds import unfinished_error
from pipelines.scripts.deployment.lineage import definitions_with, records_of, resolve_queries
from pipelines.undo.queries import RewindableQuery, queries_of
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms
from statestore.snapshots.points import PointEntry

if TYPE_CHECKING:
    # It loads Spark, which the status page does without.
    from ops.undo.revert import RevertPlan

# The caller's clock may be ahead of this machine's.
_SKEW_MS = 60_000


def require_possible(row: PipelineDefinition, request: Request) -> None:
    """The checks that need only the definition. Raises `InvalidInput`."""
    if row.next_queries:
        hint = f"finish it first; see `rollforward status {row.name}`"
        raise InvalidInput("a rescale or an import of the pipeline is unfinished", pipeline=row.name, hint=hint)
    if request.at_ms is not None and request.at_ms > now_ms() + _SKEW_MS:
        raise InvalidInput("the time is in the future", at=request.text, hint="a time without an offset is in UTC")
    if request.before_revision is not None and not 1 <= request.before_revision <= row.revision:
        raise InvalidInput(
            "the pipeline has no such revision",
            pipeline=row.name,
            revision=request.before_revision,
            hint=f"`rollforward status {row.name}` lists the revisions",
        )


def require_previewed(row: PipelineDefinition, revision: int | None) -> None:
    """Raise `InvalidInput` if the user has confirmed the preview of another `revision`. None means that there was none."""
    # An unfinished rewind may have made the new revision itself. Its stored plan holds.
    if revision not in (None, row.revision) and (row.rewind is None or row.rewind["plan"] is None):
        raise InvalidInput(
            "the pipeline has changed since the preview",
            previewed_revision=revision,
            revision=row.revision,
            hint=f"see `rollforward status {row.name}`, and make a new preview",
        )


def plan_rewind(
    settings: Settings,
    registry: Registry,
    scripts: Scripts,
    request: Request,
    revert: RevertPlan | None,
    on_progress: Progress,
) -> RewindPlan:
    """Plan the rewind of the `scripts`' leader, and of what is downstream. Raises the first reason against it."""
    row = scripts.leader.row
    queries = queries_of(settings, registry, row)
    require_started(registry, row, request.queries)
    require_known(request, queries)
    rows = definitions_with(registry, row)
    request = replace(
        request,
        allow_differences=resolve_queries(rows, row.name, request.allow_differences),
        allow_lost_edits=resolve_queries(rows, row.name, request.allow_lost_edits),
    )
    promised = promised_tables(rows, row.name, request.writes)
    named = _named(queries, request)
    points = choose_points([each for each in named if each.has_run()], request)
    members = with_readers(named, scripts, promised) if request.downstream else [Member(each) for each in named]
    require_taken(promised, [each.query.full_name for each in members])
    allowed = {queries[name].full_name: _up_to(queries[name], newest) for name, newest in points.items()}
    plan_members(members, allowed, promised, scripts, on_progress)
    for each in members:
        note_stale_keys(each, scripts)
    own = {each.query.name: each for each in members if each.query.row.name == row.name}
    notes = [f"It keeps the deployed code, revision {row.revision}."] if revert is None else revert.lines()
    notes += [f"Query {name} is not named, so its state and its rows stay." for name in queries if name not in own]
    idle = (name for name, each in own.items() if each.plan is None and each.reader is None)
    notes += [f"Query {name} has not run yet, so it is not rewound." for name in idle]
    notes += _removed_queries(settings, registry, row, queries.keys())
    reverts_to = revert.target.number if revert is not None and revert.is_needed else None
    revision = (row if revert is None else revert.row).revision
    plan = RewindPlan(uuid.uuid4().hex, row.name, request, (), reverts_to, tuple(notes), revision=revision)
    others = (RewindPlan(plan.id, each.name, request, (), revision=each.revision) for each in _other_rows(members, row))
    return replace(_with_members(plan, members), downstream=tuple(_with_members(each, members) for each in others))


def downstream_rows(
    settings: Settings, registry: Registry, scripts: Scripts, request: Request
) -> list[PipelineDefinition]:
    """The other pipelines that the rewind has to stop."""
    if not request.downstream:
        return []
    row = scripts.leader.row
    promised = promised_tables(definitions_with(registry, row), row.name, request.writes)
    rows = _other_rows(with_readers(_named(queries_of(settings, registry, row), request), scripts, promised), row)
    for each in rows:
        if each.rewind is not None and each.rewind.get("leader") != row.name:
            raise unfinished_error(each.name)
        require_same_agent(registry, each.name)
    return rows


def require_same_agent(registry: Registry, pipeline: str) -> None:
    """Raise `InvalidInput` if the pipeline has another agent than this process, which could not reach its checkpoints."""
    if (agent := assigned_agent(registry, pipeline)) and own_agent() not in ("", agent):
        hint = f"first run `rollforward start {pipeline} --agent {own_agent()}`, which moves it"
        raise InvalidInput("a pipeline downstream runs on another agent", pipeline=pipeline, agent=agent, hint=hint)


def _named(queries: Mapping[str, RewindableQuery], request: Request) -> list[RewindableQuery]:
    return [each for name, each in queries.items() if name in request.queries or not request.queries]


def _up_to(query: RewindableQuery, newest: PointEntry) -> list[PointEntry]:
    return query.points[: query.points.index(newest) + 1]


def _other_rows(members: Sequence[Member], leader: PipelineDefinition) -> list[PipelineDefinition]:
    return list(
        {each.query.row.name: each.query.row for each in members if each.query.row.name != leader.name}.values()
    )


def _with_members(plan: RewindPlan, members: Sequence[Member]) -> RewindPlan:
    own = [each for each in members if each.query.row.name == plan.pipeline]
    readers = tuple(each.reader for each in own if each.reader is not None)
    return replace(plan, queries=tuple(each.plan for each in own if each.plan is not None), readers=readers)


def require_known(request: Request, queries: Collection[str]) -> None:
    """Raise `InvalidInput` if the request names a query that is not among those that will replay."""
    if unknown := [name for name in request.queries if name not in queries]:
        hint = f"choose from: {', '.join(queries)}"
        raise InvalidInput("the code that will replay has no such query", query=unknown[0][:100], hint=hint)


def choose_points(queries: Sequence[RewindableQuery], request: Request) -> dict[str, PointEntry]:
    """Each query's newest point that is early enough. One that was added later goes back to its start."""
    if not queries:
        subject = "the query" if request.queries else "the pipeline"
        raise InvalidInput(f"{subject} has not run yet", hint="there is nothing to rewind")
    earlier = {query.name: [each for each in query.points if _is_early_enough(each, request)] for query in queries}
    chosen = {}
    for query in queries:
        if earlier[query.name]:
            chosen[query.name] = earlier[query.name][-1]
        elif query.points and query.points[0].batch < 0 and (request.queries or any(earlier.values())):
            chosen[query.name] = query.points[0]
        else:
            raise no_point(query)
    return chosen


def no_point(query: RewindableQuery) -> InvalidInput:
    """The error for a query that has no point, or none that is early enough."""
    if not query.points and _has_other_checkpoint(query):
        return InvalidInput(
            "the earlier code names another checkpointLocation, at which the query has no restore point",
            query=query.name,
            hint="deploy the right code with the present checkpointLocation and --replace; "
            f"then rewind with --query {query.name}, and without --revert",
        )
    if not query.points:
        hint = "a driver takes one at each snapshot interval, and when it stops"
        return InvalidInput("query has no restore point yet", query=query.name, hint=hint)
    return InvalidInput(
        "query has no restore point that early",
        query=query.name,
        oldest=time_after(query.points[0].at_ms),
        hint=f"`rollforward snapshots list {query.row.name}` shows how far back a rewind reaches",
    )


def _has_other_checkpoint(query: RewindableQuery) -> bool:
    """Whether a revert would move a query on Spark to another location than the deployed one."""
    deployed = [] if query.stages else records_of(query.registry.pipeline(query.row.name))
    return any(each.name == query.name and each.checkpoint != query.record.checkpoint for each in deployed)


def time_after(at_ms: int) -> str:
    """A point's time, rounded up to the second, so that `--at` with it finds the point."""
    return f"{timestamp(at_ms + 999)} UTC"


def _is_early_enough(point: PointEntry, request: Request) -> bool:
    if request.before_revision is not None:
        return point.revision < request.before_revision
    return request.at_ms is not None and point.at_ms <= request.at_ms


def _removed_queries(
    settings: Settings, registry: Registry, row: PipelineDefinition, queries: Set[str]
) -> Iterator[str]:
    known = {*retired_stages(current_body(settings, registry, row.name)), *deployed_chains(registry.pipeline(row.name))}
    known.update(each.name for each in records_of(row))
    unless = "" if row.script is None else " If the script still starts it, rewind again once it has."
    for name in sorted(known - deployed_chains(row).keys() - queries):
        yield f"Query {name} is not rewound, because a replacement removes it. Its state and its rows stay.{unless}"
