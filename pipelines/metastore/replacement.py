"""Replaces the code of a deployed SQL or PySpark pipeline, keeping its offsets, topics and state.

A replacement is one command that changes the pipeline's `queries` and increments its `revision`. A driver that sees the
new revision stops after its current batch. The entries of a query that the new code lacks move to `retired`. They keep
their topics, so the query resumes from its offsets if a later version brings it back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from pipelines.config import names
from pipelines.metastore.results import ResultTopics, plans_to_deploy
from pipelines.plan.editions import Editions, editions_of
from pipelines.plan.replacement import ADDED, INCOMPATIBLE, REMOVED, UNCHANGED, QueryChange, by_query, compare
from pipelines.plan.stage import Stage, stage_from_json
from pipelines.sources.resolve import is_same_query, resolved_like
from pipelines.sql import Pipeline, SqlError, parse_pipeline
from statestore.errors import InvalidInput

Body = dict[str, Any]
# Creates a stage's topics, and returns its entry for `queries`.
Create = Callable[[Stage], dict[str, str]]


def all_entries(body: Body) -> list[dict[str, str]]:
    """The stored plans and topic ids of a pipeline's stages, including those of queries that a replacement removed."""
    return [*body["queries"], *body.get("retired", ())]


def state_topics(pipeline: str, entry: Mapping[str, Any]) -> dict[str, str]:
    """The names and ids of the batches topic and the changelog in a stage's entry of a stored definition."""
    stage, generation = stage_from_json(entry["plan"]).name, entry.get("generation", 0)
    return {
        names.batches_topic(pipeline, stage, generation): entry["batches_topic_id"],
        names.changelog_topic(pipeline, stage, generation): entry["changelog_topic_id"],
    }


def stored_editions(body: Body | None) -> Editions:
    """The version of the planner's rules under which each query of a pipeline was deployed; empty if it is not
    deployed.
    """
    return editions_of(() if body is None else _stages(all_entries(body)))


def retired_stages(body: Body) -> dict[str, list[Stage]]:
    """The stages of each query that a replacement removed from the pipeline."""
    return by_query(_stages(body.get("retired", ())))


def _stages(entries: Iterable[dict[str, str]]) -> list[Stage]:
    return [stage_from_json(entry["plan"]) for entry in entries]


def stage_changes(body: Body, wanted: Sequence[Stage], *, stored: Sequence[Stage] | None = None) -> list[QueryChange]:
    """Compare a pipeline's deployed stages with the new ones (`wanted`), and return how each query changes.

    The deployed stages come from the pipeline's stored definition `body`, unless `stored` gives them.
    """
    running = {stage.query for stage in _stages(body["queries"])}
    changes = compare(by_query(_stages(all_entries(body)) if stored is None else stored), by_query(wanted))
    return [change for change in changes if change.change != REMOVED or change.query in running]


def sql_changes(
    pipeline: str, body: Body, sql: str, default_tasks: int, topics: ResultTopics | None = None
) -> tuple[Pipeline, list[QueryChange]]:
    """Parse the SQL that is to replace a deployed pipeline's. Returns the parsed pipeline and how each query changes.

    Raises `SqlError`.
    """
    stored = {stage.name: stage for stage in _stages(all_entries(body))}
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
            hint=f"to rebuild, run `rollforward stop {pipeline} && rollforward drop {pipeline}` and deploy again; "
            "or give the changed query a new name",
        )


def with_changes(pipeline: str, body: Body, changes: Sequence[QueryChange], create: Create) -> Body:
    """The pipeline's stored definition with these queries changed, added or removed.

    Raises `InvalidInput` if one needs a rebuild.
    """
    require_compatible(pipeline, changes)
    entries = all_entries(body)
    known = {stage.name: (stage, entry) for stage, entry in zip(_stages(entries), entries, strict=True)}
    touched = {change.query for change in changes}
    queries = [entry for stage, entry in known.values() if entry in body["queries"] and stage.query not in touched]
    for change in changes:
        for stage in () if change.change == REMOVED else change.stages:
            if change.change == ADDED:
                # A query added to a clone was not copied from the clone's origin.
                queries.append({**create(stage), **({"origin": ""} if body.get("origin") else {})})
            else:
                entry = known[stage.name][1]
                queries.append(entry if change.change == UNCHANGED else {**entry, "plan": stage.text})
    running = {stage.name for stage in _stages(queries)}
    retired = [entry for name, (_, entry) in known.items() if name not in running]
    rest = {name: value for name, value in body.items() if name != "retired"}
    return {**rest, "queries": queries, **({"retired": retired} if retired else {})}


def next_revision(body: Body) -> Body:
    """A copy of a pipeline's stored definition with its revision number incremented."""
    return {**body, "revision": body.get("revision", 1) + 1}
