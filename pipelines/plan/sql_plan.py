"""One interface to the two kinds of SQL plan: a single `Query`, and a `Flow`.

Deployed plans keep their text and hashes, so both kinds stay. Code that needs to know what a query reads, stores or
writes asks a `SqlPlan` and works for both.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace

from pipelines.plan.flow import Flow, Group, Node, Stateful, flow_of, nodes_of, stages_of
from pipelines.plan.query import EVERY_RECORD, Query, Source, Window, query_from_json, query_to_json
from pipelines.plan.stage import Stage, stage_of
from pipelines.plan.table_stages import by_row_query


@dataclass(frozen=True)
class SqlPlan:
    """The plan of a SQL query of either kind.

    query: the step that writes the result. It has the query's name, output topic, formats and options.
    flow: the whole plan, if `query` is only its last step.
    """

    query: Query
    flow: Flow | None = None

    @property
    def sources(self) -> list[Source]:
        """The streams and tables that it reads, from left to right. A self-join has its source twice."""
        return [self.query.source] if self.flow is None else [read.source for read in self.flow.reads]

    @property
    def topics(self) -> tuple[str, ...]:
        """The source topics, each once."""
        return tuple(dict.fromkeys(source.topic for source in self.sources))

    @property
    def streams(self) -> set[str]:
        """The topics that it reads as streams."""
        if self.flow is None:
            return set(self.topics) - self.tables
        return {read.source.topic for read in self.flow.reads if not read.identity}

    @property
    def tables(self) -> set[str]:
        """The topics that it reads as tables."""
        if self.flow is None:
            return {self.query.source.topic} if self.query.changelog else set()
        return {read.source.topic for read in self.flow.reads if read.identity}

    @property
    def tables_read_in_full(self) -> set[str]:
        """The tables that it reads from the beginning even with `from_latest`."""
        return set() if self.flow is None else self.tables

    @property
    def topics_with_headers(self) -> set[str]:
        """The topics whose headers it computes with."""
        return {source.topic for source in self.sources if source.headers}

    def reads_in_several_ways(self, topic: str) -> bool:
        """Whether different streams or tables of the query read this topic."""
        return self.flow is not None and len({read for read in self.flow.reads if read.source.topic == topic}) > 1

    @property
    def nodes(self) -> list[Node]:
        """The steps before `query`, in post-order. Empty if `query` reads the source itself."""
        return [] if self.flow is None else list(nodes_of(self.flow.rows))

    @property
    def stateful(self) -> list[Stateful]:
        """The stateful `nodes`, such as joins. Each is one stage."""
        return [] if self.flow is None else self.flow.stateful

    @property
    def stateless(self) -> bool:
        """Whether no step keeps state."""
        return self.query.stateless and not self.stateful

    @property
    def aggregations(self) -> list[Query | Group]:
        """The steps that aggregate."""
        groups = [node for node in self.stateful if isinstance(node, Group)]
        return [*groups] if self.query.stateless else [*groups, self.query]

    @property
    def source_window(self) -> Window | None:
        """The window by which `query` aggregates the source. Other windows belong to `stateful` nodes."""
        return self.query.window if self.flow is None else None

    @property
    def in_record_order(self) -> bool:
        """Whether its results can depend on the order of the source records."""
        return self.flow is not None or self.query.in_record_order

    def with_query(self, query: Query) -> SqlPlan:
        """The same plan with a changed last step."""
        return SqlPlan(query, None if self.flow is None else replace(self.flow, query=query))

    def plans(self, pipeline: str) -> list[Query | Stage]:
        """Its entries in `Pipeline.plans`. Deployment may still add a stage; see `table_stages.in_stages`."""
        return [self.query] if self.flow is None else [*stages_of(self.flow, pipeline)]

    def stages(self, pipeline: str) -> list[Stage]:
        """The `plans` as stages."""
        return [stage_of(plan) for plan in self.plans(pipeline)]


def sql_plan_of(stage: Stage) -> SqlPlan | None:
    """The plan of the SQL query that the stage is part of; None for a stage of a script or a sink."""
    if (flow := flow_of(stage)) is not None:
        return SqlPlan(flow.query, flow)
    query = single_query(stage) or by_row_query(stage)
    return None if query is None else SqlPlan(query)


def single_query(stage: Stage) -> Query | None:
    """The query that this stage computes as a whole, with any state in its primary store; None for other stages.

    Backfills and reads of a SQL query's store need such a stage.
    """
    return stage.definition if isinstance(stage.definition, Query) else None


def single_queries(stages: Iterable[Stage]) -> list[Query]:
    """The `single_query` of each stage that has one."""
    return [query for query in map(single_query, stages) if query is not None]


def result_query(stage: Stage) -> Query | None:
    """The SQL query whose result topic the stage writes. That of a flow is given the flow's first source."""
    plan = None if stage.output.internal else sql_plan_of(stage)
    if plan is None:
        return None
    if plan.flow is None:
        return plan.query
    of_column = next((source.timestamp for source in plan.sources if source.timestamp), None)
    return replace(plan.query, source=replace(plan.sources[0], timestamp=of_column))


def with_every_change(stage: Stage) -> Stage:
    """A stage of a SQL query as it is with `emit='every-record'`. Its stores are the same."""
    if isinstance(stage.definition, Query):
        return replace(stage, definition=replace(stage.definition, emission=EVERY_RECORD))
    query = replace(query_from_json(json.dumps(stage.definition["query"])), emission=EVERY_RECORD)
    return replace(stage, definition={**stage.definition, "query": json.loads(query_to_json(query))})
