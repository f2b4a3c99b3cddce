"""Which stages depend on the order of a table's records across partitions."""

from __future__ import annotations

from pipelines.plan.flow import flow_of
from pipelines.plan.query import Query
from pipelines.plan.sink import sink_plan
from pipelines.plan.stage import Stage
from pipelines.plan.table_stages import SQL_BY_ROW


def orders_moved_keys(stage: Stage) -> bool:
    """Whether it reads a table and orders the records of a key that has moved between partitions.

    It can do so only within a batch. So over a backlog, its batches must end at one time in all partitions.
    """
    if stage.upstream:
        return False
    if isinstance(query := stage.definition, Query):
        return query.changelog and (not query.stateless or bool(query.edition))
    if (flow := flow_of(stage)) is not None:
        return any(read.identity for read in flow.reads) and bool(flow.stateful or flow.query.edition)
    return stage.kind == SQL_BY_ROW or ((sink := sink_plan(stage)) is not None and sink.is_table)
