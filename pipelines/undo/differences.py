"""Finds the queries whose rows a rewind could lose or change, because the replay cannot repeat the first pass."""

from collections.abc import Iterator, Sequence

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.backfills import NONE
from pipelines.plan.listings import Listing
from pipelines.plan.replay import ReplayVerdict
from pipelines.plan.sql_plan import result_query
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import (
    deployed_queries,
    records_of,
    sql_sink_folders,
    sql_sinks_of,
    table_joiners,
)
from pipelines.undo.query_plan import Difference
from pipelines.undo.sink_plan import Effect, SinkPlan

_OPAQUE_JOIN = "it joins a database, or another source that does not show whether its rows have changed"
_UNKNOWN_JOINS = "it may join {}, which this rewind cuts back; its next start records what it joins"


def against_every_rewind(verdict: ReplayVerdict) -> list[str]:
    """The reasons why a replay can lose rows, whatever its point."""
    is_opaque = verdict.has_opaque_join or any(not each.location for each in verdict.joins)
    return [*(cause.text for cause in verdict.against_rewinds), *[_OPAQUE_JOIN] * is_opaque]


def listings_of(deployed: PipelineDefinition, query: str) -> Sequence[Listing]:
    """What the drivers of a deployed script have recorded of the files that a query joins."""
    verdict = next((each.verdict for each in records_of(deployed) if each.name == query), None)
    return () if verdict is None else verdict.listings


def keeps_rows(row: PipelineDefinition, query: str, sink: SinkPlan) -> bool:
    """Whether the query only appends to a sink that keeps the rows of the first pass, so that a replay can lose none."""
    if row.script is not None:
        return sink.needs_allow_repeats and not sink.removes_rows and _record(row, query).output_mode == "append"
    plan = result_query(deployed_chains(row)[query][-1].stage)
    return plan is not None and plan.stateless and not plan.changelog


def cut_back_tables(settings: Settings, row: PipelineDefinition, query: str, sink: SinkPlan) -> Sequence[str]:
    """The locations of the query's tables that lack rows until its replay has caught up."""
    if row.script is None:
        copies = [] if keeps_rows(row, query, sink) else sql_sinks_of(row, query)
        return [each.location for each in sql_sink_folders(copies, settings)]
    if sink.tables:
        return [each.location for each in sink.tables if each.mark is not None]
    record = _record(row, query)
    is_replaced = sink.effect is Effect.RESENT and record.output_mode == "complete"
    return record.outputs if sink.removes_rows or is_replaced else ()


def _record(row: PipelineDefinition, query: str) -> QueryRecord:
    return next(each for each in records_of(row) if each.name == query)


def of_joiners(rows: Sequence[PipelineDefinition], location: str, aliases: Sequence[str] = ()) -> Iterator[Difference]:
    """A difference for each deployed query that joins the table at `location`, which lacks rows during the replay."""
    for each in table_joiners(rows, location, aliases):
        yield Difference(each.name, f"it joins {location}, which lacks rows until the replay has written them again")
    for row in rows:
        for each in deployed_queries([row]):
            if each.record.verdict is None and _may_join(row, each.record):
                yield Difference(each.name, _UNKNOWN_JOINS.format(location))


def _may_join(row: PipelineDefinition, record: QueryRecord) -> bool:
    """Whether a query of an earlier release joins some table, or could run and do so without that being known."""
    is_analysed = record.backfill.get("method", NONE) != NONE
    could_run = row.is_wanted or row.awaits_undo or row.start_schedule is not None
    return bool(record.backfill.get("needs_current_tables")) or (could_run and not is_analysed)
