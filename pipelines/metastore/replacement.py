"""Replaces the code of a deployed SQL or PySpark pipeline, keeping its offsets, topics and state.

A replacement is one command that changes the pipeline's `queries` and increments its `revision`. A driver that sees the
new revision stops after its current batch. The entries of a query that the new code lacks move to `retired`. They keep
their topics, so the query resumes from its offsets if a later version brings it back.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from pipelines.metastore.pipeline_body import PipelineBody, StageEntry, all_entries, revision_of, stages_of, with_plan
from pipelines.metastore.results import ResultTopics, plans_to_deploy
from pipelines.plan.editions import Editions, editions_of
from pipelines.plan.replacement import ADDED, INCOMPATIBLE, REMOVED, UNCHANGED, QueryChange, by_query, compare
from pipelines.plan.stage import SCRIPT, Stage
from pipelines.sources.resolve import is_same_query, resolved_like
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from pipelines.sql import Pipeline

# Creates a stage's topics, and returns its entry for `queries`.
Create = Callable[[Stage], StageEntry]


def stored_editions(body: PipelineBody | None) -> Editions:
    """The version of the planner's rules under which each query of a pipeline was deployed; empty if it is not
    deployed.
    """
    return editions_of(() if body is None else stages_of(all_entries(body)))


def retired_stages(body: PipelineBody) -> dict[str, list[Stage]]:
    """The stages of each query that a replacement removed from the pipeline."""
    return by_query(stages_of(body.get("retired", ())))


def stage_changes(
    body: PipelineBody, wanted: Sequence[Stage], *, stored: Sequence[Stage] | None = None
) -> list[QueryChange]:
    """Compare a pipeline's deployed stages with the new ones (`wanted`), and return how each query changes.

    The deployed stages come from the pipeline's stored definition `body`, unless `stored` gives them.
    """
    running = {stage.query for stage in stages_of(body["queries"])}
    changes = compare(by_query(stages_of(all_entries(body)) if stored is None else stored), by_query(wanted))
    return [change for change in changes if change.change != REMOVED or change.query in running]


def sql_changes(
    pipeline: str, body: PipelineBody, sql: str, default_tasks: int, topics: ResultTopics | None = None
) -> tuple[Pipeline, list[QueryChange]]:
    """Parse the SQL that is to replace a deployed pipeline's. Returns the parsed pipeline and how each query changes.

    Raises `SqlError`.
    """
    # Only a command with SQL should wait for its parser to load.
    from pipelines.sql import SqlError, parse_pipeline

    stored = {stage.name: stage for stage in stages_of(all_entries(body))}
    # An added query gets as many tasks as the pipeline's others, whatever the `tasks` setting is now.
    tasks = next((stage.tasks for stage in stored.values() if not stage.stateless), default_tasks)
    parse = partial(parse_pipeline, pipeline=pipeline, default_tasks=tasks, editions=editions_of(stored.values()))
    parsed = parse(sql)
    # An earlier release may have serialized the same expressions differently, so replan the deployed SQL and compare
    # with that.
    with suppress(SqlError):
        for again in plans_to_deploy(parse(body["sql"]), list(stored.values())) if body["sql"] else ():
            old = stored.get(again.name)
            new = resolved_like(again, old)
            if old is not None and is_same_query(new, old):
                stored[old.name] = new
    plans = plans_to_deploy(parsed, list(stored.values()), topics)
    wanted = [resolved_like(plan, stored.get(plan.name)) for plan in plans]
    return parsed, stage_changes(body, wanted, stored=list(stored.values()))


def require_compatible(pipeline: str, changes: Sequence[QueryChange]) -> None:
    """Raise `InvalidInput` if the new version of any query cannot continue with its deployed state."""
    rejected = [change for change in changes if change.change == INCOMPATIBLE]
    if rejected:
        raise InvalidInput(
            "the new version cannot continue with the deployed state",
            pipeline=pipeline,
            reason="; ".join(f"{change.query}: {change.reason}" for change in rejected),
            hint="; or ".join(rebuild_remedies(pipeline, rejected)),
        )


def rebuild_remedies(pipeline: str, rejected: Sequence[QueryChange]) -> Iterator[str]:
    """How these queries get state that fits their new version, beginning with what loses least."""
    yield from dict.fromkeys(change.remedy for change in rejected if change.remedy)
    if all(stage.kind == SCRIPT for change in rejected for stage in change.stages[:1]):
        flags = " ".join(f"--start-fresh {change.query}" for change in rejected)
        yield f"deploy with `--replace {flags}` to begin at the startingOffsets with empty state; other queries keep theirs"
    else:
        yield "give the changed query a new name, so that only it starts with empty state"
        yield f"to rebuild all, run `rollforward stop {pipeline} && rollforward drop {pipeline}` and deploy again"


def with_changes(pipeline: str, body: PipelineBody, changes: Sequence[QueryChange], create: Create) -> PipelineBody:
    """The pipeline's stored definition with these queries changed, added or removed.

    Raises `InvalidInput` if one needs a rebuild.
    """
    require_compatible(pipeline, changes)
    entries = all_entries(body)
    known = {stage.name: (stage, entry) for stage, entry in zip(stages_of(entries), entries, strict=True)}
    touched = {change.query for change in changes}
    queries = [entry for stage, entry in known.values() if entry in body["queries"] and stage.query not in touched]
    for change in changes:
        for stage in () if change.change == REMOVED else change.stages:
            if change.change == ADDED or stage.name not in known:
                # A query added to a clone was not copied from the clone's origin.
                entry = create(stage)
                queries.append({**entry, "origin": ""} if body.get("origin") else entry)
            else:
                entry = known[stage.name][1]
                queries.append(entry if change.change == UNCHANGED else with_plan(entry, stage))
    running = {stage.name for stage in stages_of(queries)}
    retired = [entry for name, (_, entry) in known.items() if name not in running]
    changed: PipelineBody = {**body, "queries": queries}
    changed.pop("retired", None)
    if retired:
        changed["retired"] = retired
    return changed


def next_revision(body: PipelineBody) -> PipelineBody:
    """A copy of a pipeline's stored definition with its revision number incremented."""
    return {**body, "revision": revision_of(body) + 1}
