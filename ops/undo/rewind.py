"""Takes the queries of a pipeline, with their sinks, back to restore points. It runs on the pipeline's agent, if any.

    1 check    while the pipeline runs, so that a rejected rewind costs no downtime
    2 stop     from here on, the metastore lets nothing start or redefine the pipeline
    3 check    again, since the driver has gone on. An error still releases the pipeline
    4 store    the plan. Then revert the code, if that was requested, and warn of the backfills that are undone
    5 restore  each sink, and then each query's state and offsets
    6 start    release the pipeline, and start it if it was running

With `downstream`, each step covers all pipelines that stream from the restored tables. The first one leads, and has the plan.

A rewind that finds a stored plan repeats the steps from 4 on, all of which are idempotent. It may come days later, so
it first checks the input of every query again.
"""

import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import NamedTuple

from ops.drivers import control
from ops.drivers.own_drivers import require_visible
from ops.machine.environment import Progress
from ops.mailbox import client, tables
from ops.undo.attempt import Attempt, locked
from ops.undo.checks import Checks
from ops.undo.drivers import launch_wanted, releasing_on_error, stop_all
from ops.undo.plan import Request, RewindPlan, RewindResult
from ops.undo.planner import require_possible, require_previewed, require_same_agent
from ops.undo.progress import show_step
from ops.undo.restore import Restore
from ops.undo.revert import store_revert
from pipelines.config.settings import Settings
from pipelines.metastore.checkpoint_uses import Cause
from pipelines.metastore.embedded import require_current, set_desired_state
from pipelines.metastore.registry import RUNNING, STOPPED, PipelineDefinition, Registry
from pipelines.plan.query_lookup import find_query
from pipelines.scripts.deployment.lineage import query_names
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach


class Preview(NamedTuple):
    """A plan, and its `checks` if they have run on this machine."""

    plan: RewindPlan
    checks: Checks | None = None


def preview(
    settings: Settings,
    registry: Registry,
    pipeline: str,
    request: Request,
    on_progress: Progress = lambda _step, _detail: None,
) -> RewindPlan:
    """What `rewind` would do. Changes nothing, and raises the same errors, except those that an `--allow` flag lifts."""
    with previewing(settings, registry, pipeline, request, on_progress, precedes_prompt=False) as (plan, checks):
        pass
    return plan if checks is None else replace(plan, remains=checks.remains)


@contextmanager
def previewing(
    settings: Settings,
    registry: Registry,
    pipeline: str,
    request: Request,
    on_progress: Progress,
    *,
    precedes_prompt: bool = True,
) -> Iterator[Preview]:
    """Like `preview`, with scripts that keep running until the block ends."""
    pipeline = _leader(settings, registry, pipeline, request)
    row = registry.pipeline(pipeline)
    request, stored = _continued(row, request)
    if stored is not None:
        yield Preview(stored)
    elif settings.agent:
        action, fields = tables.PLAN_REWIND, request.to_json()
        answer = client.ask_group(registry, settings.agent, action, pipeline, on_progress, **fields)
        yield Preview(RewindPlan.from_json(answer))
    else:
        with Checks(settings, registry, row, request, on_progress, precedes_prompt=precedes_prompt) as checks:
            checks.downstream(request)
            plan = checks.plan(request)
            yield Preview(replace(plan, notes=(*plan.notes, *checks.skipped)), checks)


def stop_for_preview(
    settings: Settings, registry: Registry, pipeline: str, request: Request, on_progress: Progress
) -> None:
    """Stop the pipeline until a rewind ends, or until someone starts it. Raises `InvalidInput` for an impossible request."""
    require_current(settings)
    require_visible(settings, registry, pipeline)
    require_possible(registry.pipeline(pipeline), request)
    set_desired_state(pipeline, STOPPED, settings, registry, cause=Cause.PREVIEW)
    reach("rewind.held-for-preview")
    if registry.pipeline(pipeline).awaits_undo:
        on_progress(pipeline, "stopping after the current batch")
        control.end_running(settings, registry, pipeline, on_progress=on_progress)


def rewind(
    settings: Settings,
    registry: Registry,
    pipeline: str,
    request: Request,
    on_progress: Progress = lambda _step, _detail: None,
    *,
    previewed: int | None = None,
    checks: Checks | None = None,
) -> RewindResult:
    """Rewind the pipeline, or finish its interrupted rewind. Raises `InvalidInput` if it is rejected.

    previewed: the revision of a plan that the user has confirmed.
    checks: those of that plan, if they are still open.
    """
    request_id, pipeline = uuid.uuid4().hex, _leader(settings, registry, pipeline, request)
    if settings.agent:
        fields = {"request_id": request_id, **request.to_json(), **({"previewed": previewed} if previewed else {})}
        name = registry.pipeline(pipeline).name
        answer = client.ask_group(registry, settings.agent, tables.REWIND, name, on_progress, **fields)
        result = RewindResult.from_json(answer)
    else:
        target = settings, registry, pipeline
        result = restore_here(*target, request, request_id, on_progress, previewed=previewed, checks=checks)
    show_step(on_progress, "start")
    launches = launch_wanted(settings, registry, [each.pipeline for each in result.plan.parts], on_progress)
    try:
        pids = {name: launch.result() for name, launch in launches.items()}
    except Unavailable as error:
        message = f"the pipeline is rewound, but is not running: {error.message}"
        raise Unavailable(message, **error.fields, hint=error.hint) from error
    return replace(result, pid=pids.pop(result.plan.pipeline), downstream_pids=pids)


def restore_here(
    settings: Settings,
    registry: Registry,
    pipeline: str,
    request: Request,
    request_id: str,
    on_progress: Progress,
    *,
    previewed: int | None = None,
    checks: Checks | None = None,
) -> RewindResult:
    """All of a rewind except the launch of the new driver. Repeating a `request_id` never rewinds a second time.

    checks: those of the preview that the user has just confirmed. While they are current, they count as step 1.
    """
    with locked(settings, registry, pipeline) as row, ExitStack() as stack:
        require_previewed(row, previewed)
        previewed_plan = request.previewed_plan
        request, plan = _continued(row, request)
        if plan is not None:
            plan.require_previewed(previewed_plan)
        is_checked = checks is not None and checks.is_current
        if checks is None or not is_checked:
            if checks is not None:
                checks.close()
            show_step(on_progress, "check")
            checks = stack.enter_context(Checks(settings, registry, row, request, on_progress, plan))
        others = checks.downstream(request) if plan is None else _stored_downstream(registry, plan)
        rows, attempt = (row, *others), Attempt(settings, registry, row, request_id)
        restore = Restore(settings, registry, attempt, checks.scripts, on_progress)
        if not is_checked and any(_is_running(settings, registry, each) for each in rows):
            _checked(checks, request, others, previewed)
        with releasing_on_error(settings, registry, attempt, rows, on_progress):
            show_step(on_progress, "stop")
            attempt.begin(request, others)
            reach("rewind.begun")
            stop_all(settings, registry, rows, attempt, on_progress)
            reach("rewind.stopped")
            show_step(on_progress, "check again")
            if plan is None:
                plan = _checked(checks, request, others, previewed)
                show_step(on_progress, "store the plan")
                attempt.store(plan)
            else:
                restore.require_replayable(plan)
            reach("rewind.planned")
            if checks.revert is not None:
                store_revert(settings, registry, checks.revert)
                reach("rewind.reverted")
            restore.warn(plan)
            reach("rewind.warned")
            show_step(on_progress, "restore")
            plan = restore.run(plan)
        checks.close()
        attempt.end()
        reach("rewind.ended")
    return RewindResult(plan)


def abandon(settings: Settings, registry: Registry, pipeline: str) -> bool:
    """Release the pipelines of a rewind that cannot be finished, and leave them stopped.

    Returns whether the plan was stored, so that sinks and offsets may no longer match.
    """
    pipeline = _leader(settings, registry, pipeline, Request())
    if settings.agent:
        name = registry.pipeline(pipeline).name
        return bool(client.ask_group(registry, settings.agent, tables.ABANDON_REWIND, name, lambda *_: None))
    with locked(settings, registry, pipeline) as row:
        request, plan = _continued(row, Request())
        attempt = Attempt(settings, registry, row, uuid.uuid4().hex)
        attempt.begin(request)
        for name in (pipeline, *(row.rewind.get("downstream", ()) if row.rewind else ())):
            control.stop(settings, registry, name)
        attempt.end(is_abandoned=True)
    return plan is not None


def _leader(settings: Settings, registry: Registry, pipeline: str, request: Request) -> str:
    """The pipeline, or the one upstream whose unfinished rewind holds it."""
    require_current(settings)
    require_visible(settings, registry, pipeline)
    row = registry.pipeline(pipeline)
    if row.rewind is None or "leader" not in row.rewind:
        return pipeline
    if request.has_target:
        hint = f"finish it first, with `rollforward rewind {row.name}`"
        raise InvalidInput("another rewind is unfinished", pipeline=row.rewind["leader"], hint=hint)
    return row.rewind["leader"]


def _is_running(settings: Settings, registry: Registry, row: PipelineDefinition) -> bool:
    return row.desired == RUNNING or (row.rewind is None and control.is_running(settings, registry, row.name))


def _continued(row: PipelineDefinition, request: Request) -> tuple[Request, RewindPlan | None]:
    """The request to carry out, which may be that of the unfinished rewind, and its plan if that is stored."""
    names = query_names(row)
    request = replace(request, queries=tuple(dict.fromkeys(find_query(each, names) for each in request.queries)))
    if row.rewind is not None and row.rewind["plan"] is not None:
        plan = RewindPlan.from_json(row.rewind["plan"])
        if request.has_target and not request.has_same_goal(plan.request):
            hint = f"finish it first, with `rollforward rewind {row.name}`"
            raise InvalidInput("another rewind is unfinished", pipeline=row.name, to=plan.request.text, hint=hint)
        return plan.request, plan
    if not request.has_target:
        if row.rewind is None:
            hint = "to begin one, give --at or --before-revision"
            raise InvalidInput("the pipeline has no unfinished rewind", pipeline=row.name, hint=hint)
        begun = Request(**row.rewind["request"])
        request = replace(
            begun,
            downstream=begun.downstream or request.downstream,
            allow_repeats=begun.allow_repeats or request.allow_repeats,
            allow_differences=(*begun.allow_differences, *request.allow_differences),
            writes=(*begun.writes, *request.writes),
            allow_lost_edits=(*begun.allow_lost_edits, *request.allow_lost_edits),
            previewed_plan=request.previewed_plan or begun.previewed_plan,
        )
    require_possible(row, request)
    return request, None


def _stored_downstream(registry: Registry, plan: RewindPlan) -> list[PipelineDefinition]:
    for each in plan.downstream:
        require_same_agent(registry, each.pipeline)
    return [registry.pipeline(each.pipeline) for each in plan.downstream]


def _checked(
    checks: Checks, request: Request, others: Sequence[PipelineDefinition], previewed: int | None
) -> RewindPlan:
    """The plan, if it is what the user has accepted, and stops these `others`."""
    plan = checks.plan(request)
    plan.require_previewed(request.previewed_plan, has_revision=previewed is not None)
    plan.require_accepted()
    if {each.pipeline for each in plan.downstream} != {each.name for each in others}:
        raise Unavailable("the pipelines downstream have changed during the check", hint="repeat the command")
    return plan
