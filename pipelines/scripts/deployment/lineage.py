"""Who writes a table, streams from it and joins it, and who reads a topic, in all pipelines.

Locations are spelled as in `compiler/lineage.py`, which records them. Two scripts may spell one table differently. Where the
URLs do not show that, the caller gives the table's `aliases`, which `aliases.py` finds.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from urllib.parse import unquote

from pipelines.config.locations import normalized_location
from pipelines.config.settings import Settings
from pipelines.config.urls import FOLDER_SINKS
from pipelines.metastore.deploy import deployed_chains, deployed_stages
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.plan.refs import SinkKind, TableRef, is_same_table, overlaps
from pipelines.plan.sink import SQL_SINK, SinkPlan, sink_plan
from pipelines.plan.sql_plan import sql_plan_of
from pipelines.plan.subscriptions import may_read
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.scripts.deployment.old_records import written_refs
from pipelines.tables.appenders import Appender
from pipelines.tables.formats import format_named
from statestore.errors import InvalidInput


@dataclass(frozen=True)
class DeployedQuery:
    """A query of a deployed script."""

    pipeline: str
    record: QueryRecord

    @property
    def name(self) -> str:
        """Its name among all pipelines, as in `orders.totals`."""
        return f"{self.pipeline}.{self.record.name}"


def records_of(row: PipelineDefinition) -> tuple[QueryRecord, ...]:
    """All records of a script's queries; none for SQL."""
    return () if row.script is None else Script.from_json(row.script).queries


def streams_from_tables(row: PipelineDefinition) -> bool:
    """Whether one of its queries has a table or a folder as a source."""
    return any(each.tables for each in records_of(row))


def started_queries(row: PipelineDefinition) -> list[str]:
    """The queries that the deployed script is known to start."""
    unseen = row.revisions[-1].unseen_queries
    return [
        each.name
        for each in records_of(row)
        if each.stages or each.locations or each.name in unseen or row.revision == 1
    ]


def possible_queries(row: PipelineDefinition) -> list[QueryRecord]:
    """The records without those of queries that a replacement has evidently removed."""
    if len(row.revisions) == 1:
        return list(records_of(row))
    names = {*started_queries(row), *row.revisions[-2].unseen_queries}
    return [each for each in records_of(row) if each.name in names]


def deployed_queries(rows: Iterable[PipelineDefinition]) -> Iterator[DeployedQuery]:
    """The `possible_queries` of all these pipelines."""
    return (DeployedQuery(row.name, record) for row in rows for record in possible_queries(row))


def used_locations(rows: Iterable[PipelineDefinition]) -> Iterator[str]:
    """The folders and tables that these pipelines' queries stream from, join or write. Some are globs, or empty."""
    for each in deployed_queries(rows):
        joins = () if each.record.verdict is None else each.record.verdict.joins
        yield from (*each.record.tables, *each.record.outputs, *(table.location for table in joins))


def names_table(given: str, location: str, aliases: Collection[str] = ()) -> bool:
    """Whether a query's location is that of this table."""
    return any(is_same_table(given, each) for each in (location, *aliases))


def reads_table(source: str, location: str, aliases: Collection[str] = ()) -> bool:
    """Whether a query's source or static side has rows of this table or folder."""
    return bool(source) and any(overlaps(source, each) for each in (location, *aliases))


def table_writers(
    rows: Iterable[PipelineDefinition], location: str, aliases: Collection[str] = ()
) -> list[DeployedQuery]:
    """The queries that write the table or folder at `location`, as their sink or through their function."""
    outputs = ((each, each.record.outputs) for each in deployed_queries(rows))
    return [each for each, tables in outputs if any(names_table(table, location, aliases) for table in tables)]


def other_writers(rows: Iterable[PipelineDefinition], location: str, query: str, aliases: Collection[str] = ()) -> str:
    """The names of the `table_writers` besides this `pipeline.query`, as a list in words."""
    return ", ".join(each.name for each in table_writers(rows, location, aliases) if each.name != query)


def database_writers(rows: Iterable[PipelineDefinition]) -> Iterator[Appender]:
    """The JDBC writes that the `foreachBatch` functions of these pipelines were seen to make, and their SQL sinks."""
    for row in rows:
        for query in (row.script or {}).get("queries", ()):
            tables = (each for each in written_refs(query) if each.kind is SinkKind.DATABASE)
            yield from (Appender(f"{row.name}/{query['name']}", each.address, each.target) for each in tables)
        for each in deployed_stages(row) if row.sql else ():
            if (plan := sink_plan(each.stage)) is not None:
                yield Appender(f"{row.name}/{each.stage.query}", "", plan.table)


def sql_sinks_of(row: PipelineDefinition, query: str) -> list[SinkPlan]:
    """The SQL sinks that copy the query's results."""
    stages = [each.stage for each in deployed_stages(row)] if row.script is None else []
    topics = {stage.output.topic for stage in stages if stage.query == query}
    return [plan for plan in map(sink_plan, stages) if plan is not None and plan.source.topic in topics]


def sql_sink_folders(sinks: Sequence[SinkPlan], settings: Settings) -> Iterator[TableRef]:
    """Those of these SQL sinks that are Delta tables or Parquet folders."""
    for plan in sinks:
        kind, _, folder = settings.sinks.get(plan.sink, "").partition("+")
        if kind in FOLDER_SINKS:
            location = normalized_location(unquote(settings.folder_config(folder, plan.table).url))
            yield TableRef(location, format_named(kind).has_versions)


def stream_readers(
    rows: Iterable[PipelineDefinition], location: str, aliases: Collection[str] = ()
) -> list[DeployedQuery]:
    """The queries that stream from the table or folder at `location`, or from a part of it."""
    sources = ((each, each.record.tables) for each in deployed_queries(rows))
    return [each for each, tables in sources if any(reads_table(table, location, aliases) for table in tables)]


def restorable_outputs(record: QueryRecord) -> tuple[str, ...]:
    """The locations from which a rewind of the query may remove rows."""
    if record.declared.sink.is_batch_function:
        return record.declared_tables
    return record.outputs if record.verdict is None or record.verdict.can_remove_rows else ()


def downstream_readers(rows: Sequence[PipelineDefinition], locations: Iterable[str]) -> list[DeployedQuery]:
    """The queries that stream from these locations, then those that stream from their `restorable_outputs`, and so on."""
    found: dict[str, DeployedQuery] = {}
    pending = list(locations)
    for location in pending:
        for each in stream_readers(rows, location):
            if each.name not in found:
                found[each.name] = each
                pending += restorable_outputs(each.record)
    return list(found.values())


def table_joiners(
    rows: Iterable[PipelineDefinition], location: str, aliases: Collection[str] = ()
) -> list[DeployedQuery]:
    """The queries that are known to join the table or folder at `location`, or a part of it, as a static side."""
    joins = ((each, verdict.joins) for each in deployed_queries(rows) if (verdict := each.record.verdict) is not None)
    return [each for each, tables in joins if any(reads_table(t.location, location, aliases) for t in tables)]


def resolve_queries(rows: Sequence[PipelineDefinition], pipeline: str, given: Iterable[str]) -> tuple[str, ...]:
    """Each `[PIPELINE.]QUERY` as `pipeline.query`. Without a pipeline, it is a query of `pipeline`.

    Raises `InvalidInput` if one is not deployed.
    """
    by_name = {row.name: row for row in rows}
    return tuple(dict.fromkeys(_resolved(by_name, pipeline, each) for each in given))


def _resolved(rows: dict[str, PipelineDefinition], pipeline: str, given: str) -> str:
    prefix, _, rest = given.partition(".")
    # A `queryName` may have a dot.
    meanings = [(rows[name], query) for name, query in ((prefix.lower(), rest), (pipeline, given)) if name in rows]
    meanings = [(row, query) for row, query in meanings if query]
    for row, query in meanings:
        if (found := find_query(query, names := query_names(row))) in names:
            return f"{row.name}.{found}"
    choices = ", ".join(f"{row.name}.{name}" for row, _ in meanings[:1] for name in query_names(row))
    raise InvalidInput("no such query is deployed", query=given[:200], hint=choices and f"choose from: {choices}")


def query_names(row: PipelineDefinition) -> dict[str, str]:
    """The names of a pipeline's queries, each with its `queryName` if a script has given it one."""
    return dict.fromkeys(deployed_chains(row), "") if row.script is None else script_names(row.script)


def topic_readers(rows: Iterable[PipelineDefinition], result_topic: str, *, except_of_tables: bool) -> list[str]:
    """The queries on the engine that would get this topic's results twice, each as `pipeline.query`."""
    chains = [stages for each in rows for stages in deployed_chains(each).values()]
    topics, readers = [result_topic], list[str]()
    for topic in topics:
        for stages in chains:
            first, last = stages[0].stage, stages[-1].stage
            if first.kind == SQL_SINK or all(source.topic != topic for source in first.read_inputs.values()):
                continue
            if not except_of_tables or (plan := sql_plan_of(last)) is None or plan.streams:
                readers.append(f"{stages[0].pipeline}.{first.query}")
            elif last.output.topic not in topics:
                topics.append(last.output.topic)
    return list(dict.fromkeys(readers))


def spark_readers(rows: Iterable[PipelineDefinition], topic: str) -> list[str]:
    """The queries on Spark that may read the topic, each as `pipeline.query`."""
    on_spark = (each for each in deployed_queries(rows) if each.record.engine == SPARK)
    return [each.name for each in on_spark if may_read(topic, each.record.topics, each.record.sources)]


def definitions_with(registry: Registry, row: PipelineDefinition) -> list[PipelineDefinition]:
    """All pipelines. `row` stands for its own, since it may be the definition after a revert."""
    return [row if each.name == row.name else each for each in registry.pipelines()]
