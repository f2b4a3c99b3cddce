"""Which deployed queries are upstream of each query, through tables and topics, in all pipelines."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from ops.observability.delays import QueryName
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.refs import SinkKind, WrittenTables
from pipelines.plan.sink import sink_plan
from pipelines.plan.subscriptions import may_read
from pipelines.scripts.deployment.lineage import possible_queries, sql_sink_folders


@dataclass(frozen=True)
class Node:
    """What a query streams from and writes. Tables are locations, and `sources` are as in a `QueryRecord`."""

    name: QueryName
    read_topics: Collection[str] = ()
    written_topics: Collection[str] = ()
    read_tables: Collection[str] = ()
    written_tables: Collection[str] = ()
    sources: Collection[tuple[str, str]] = ()


class Chain:
    """The queries of these pipelines. `nodes` has them by pipeline. A table that is only joined links nothing."""

    def __init__(self, settings: Settings, rows: Iterable[PipelineDefinition]) -> None:
        self.nodes: dict[str, list[Node]] = defaultdict(list)
        for row in rows:
            # A corrupt definition is reported for its own pipeline.
            with suppress(LookupError, TypeError, ValueError):
                self.nodes[row.name] = list(_of_script(row) if row.script else _of_sql(settings, row))
        self._all = {node.name: node for nodes in self.nodes.values() for node in nodes}
        self._tables = WrittenTables((each, node.name) for node in self._all.values() for each in node.written_tables)
        self._topics: dict[str, list[QueryName]] = defaultdict(list)
        for node in self._all.values():
            for topic in node.written_topics:
                self._topics[topic].append(node.name)
        self._writers: dict[QueryName, list[QueryName]] = {}

    def topic_writers(self, topic: str) -> list[QueryName]:
        """The queries that write this topic."""
        return self._topics.get(topic, [])

    def table_writers(self, source: str) -> list[QueryName]:
        """The queries that write rows of this table or folder."""
        return self._tables.writers(source)

    def writers(self, name: QueryName) -> list[QueryName]:
        """The other queries that write what this one streams from."""
        if name not in self._writers:
            node = self._all.get(name, Node(name))
            topics = node.read_topics
            if node.sources:
                topics = [each for each in self._topics if may_read(each, node.read_topics, node.sources)]
            found = [writer for topic in topics for writer in self.topic_writers(topic)]
            found += [writer for table in node.read_tables for writer in self.table_writers(table)]
            self._writers[name] = [each for each in dict.fromkeys(found) if each != name]
        return self._writers[name]

    def upstream(self, name: QueryName) -> list[QueryName]:
        """Its `writers`, their writers and so on, nearest first. Each is listed once, also in a cycle."""
        found, seen = [name], {name}
        for query in found:
            found += (new := [each for each in self.writers(query) if each not in seen])
            seen.update(new)
        return found[1:]

    def pipelines_upstream(self, pipelines: Iterable[str]) -> set[str]:
        """The pipelines that have a query `upstream` of one in these."""
        nodes = (node for pipeline in pipelines for node in self.nodes[pipeline])
        return {each.pipeline for node in nodes for each in self.upstream(node.name)}


def _of_script(row: PipelineDefinition) -> Iterator[Node]:
    for record in possible_queries(row):
        topics = (record.topic, *(each.target for each in record.written if each.kind is SinkKind.TOPIC))
        name, written = QueryName(row.name, record.name), tuple(filter(None, topics))
        yield Node(name, record.topics, written, record.tables, record.written_tables, record.sources)


def _of_sql(settings: Settings, row: PipelineDefinition) -> Iterator[Node]:
    for query, stages in deployed_chains(row).items():
        first, last = stages[0].stage, stages[-1].stage
        read = [each.topic for each in first.read_inputs.values()]
        if (sink := sink_plan(last)) is None:
            yield Node(QueryName(row.name, query), read, [last.output.topic])
        else:
            folders = [each.location for each in sql_sink_folders([sink], settings)]
            yield Node(QueryName(row.name, query), read, written_tables=folders)
