"""Completes newly parsed query plans with facts about their existing result topics.

The facts are the partition count, and how other producers write to the topic. A query that is already deployed keeps
the values from its first deployment, and its number of tasks.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from pipelines.plan import Query, Source
from pipelines.plan.conventions import MURMUR2, Conventions
from pipelines.plan.replacement import by_query
from pipelines.plan.sql_plan import result_query, sql_plan_of
from pipelines.plan.stage import Stage, stage_of
from pipelines.plan.table_stages import in_stages
from pipelines.plan.written_records import with_written_fields

if TYPE_CHECKING:
    from pipelines.sql import Pipeline


class ResultTopics(Protocol):
    """Looks up a result topic's partition count, and how its existing producers write to it."""

    def partitions_of(self, topic: str) -> int:
        """The topic's number of partitions; 0 if there is no such topic."""

    def conventions_of(self, query: Query, target: Source) -> Conventions:
        """The settings, such as the schema id, with which INSERT INTO matches the target topic's other producers.

        Raises `InvalidInput` if it cannot match them.
        """


def plans_to_deploy(
    parsed: Pipeline, deployed: Sequence[Stage] = (), topics: ResultTopics | None = None
) -> list[Query | Stage]:
    """Return the plans of all stages of a parsed pipeline, including its sinks, ready to deploy.

    If `topics` is given, it supplies the result topics' partition counts and how their other producers write to them.
    """
    earlier = {query.name: query for query in map(result_query, deployed) if query is not None}
    plans: list[Query | Stage] = []
    for name, (*_, last) in by_query(map(stage_of, parsed.plans)).items():
        plan = sql_plan_of(last)
        assert plan is not None
        plans += plan.with_query(_completed(plan.query, earlier.get(name), parsed, topics)).plans(parsed.name)
    return in_stages((*plans, *parsed.sinks), parsed.name, deployed)


def _completed(query: Query, old: Query | None, parsed: Pipeline, topics: ResultTopics | None) -> Query:
    if old is not None and old.tasks and query.tasks:
        # Only a rescale moves state between tasks.
        query = replace(query, tasks=old.tasks)
    if query.name in parsed.unsized and query.output_partitions:
        found = old.output_partitions if old else topics.partitions_of(query.output_topic) if topics else 0
        query = replace(query, output_partitions=found or query.output_partitions)
    if (target := parsed.targets.get(query.name)) is not None and query.edition:
        conventions = (old and old.conventions) or Conventions()
        if topics is not None and (old is None or _columns(old) != _columns(query)):
            conventions = topics.conventions_of(query, target)
        if target.partitioner:
            conventions = replace(conventions, partitioner="" if target.partitioner == MURMUR2 else target.partitioner)
        query = replace(query, conventions=None if conventions == Conventions() else conventions)
    return query if old is None else with_written_fields(old, query)


def _columns(query: Query) -> list[tuple[str, str]]:
    return [(each.name, each.type) for part in (query.group_by, query.outputs) for each in part]
