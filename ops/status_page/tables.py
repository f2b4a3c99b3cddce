"""What each pipeline on the page reads and writes, by the tables' own names."""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from ops.observability.chain import Chain, Node
from pipelines.tables.summary import SINK, Summaries, TableSummary


class Place(NamedTuple):
    """A table or a topic. `writers` are the other pipelines that write a source, and `summary` is that of a written table."""

    name: str
    is_topic: bool = False
    writers: tuple[str, ...] = ()
    summary: TableSummary | None = None


def read_places(chain: Chain, pipeline: str) -> list[Place]:
    """The sources of a pipeline, without those that only its own queries write."""
    nodes = chain.nodes[pipeline]
    topics = {each: chain.topic_writers(each) for node in nodes for each in node.read_topics}
    tables = {each: chain.table_writers(each) for node in nodes for each in node.read_tables}
    found = []
    for source, writers in (topics | tables).items():
        others = tuple(sorted({each.pipeline for each in writers} - {pipeline}))
        if others or not writers:
            found.append(Place(source if source in topics else _own_name(source), source in topics, others))
    return found


def written_places(chain: Chain, pipeline: str, summaries: Mapping[str, Summaries]) -> list[Place]:
    """The tables and topics that a pipeline writes. `summaries` are by query."""
    found: dict[str, Place] = {}
    for node in chain.nodes[pipeline]:
        known = _by_name(node, summaries.get(node.name.query, {}))
        for table in node.written_tables:
            found.setdefault(table, Place(_own_name(table), summary=known.get(_own_name(table))))
        found |= {topic: Place(topic, is_topic=True) for topic in node.written_topics}
    return list(found.values())


def _by_name(node: Node, summaries: Summaries) -> dict[str, TableSummary]:
    """A function's summaries have the names that its script gives, so two tables of one name get none."""
    names = Counter(map(_own_name, node.written_tables))
    named = {next(iter(names), "") if given == SINK else _own_name(given): each for given, each in summaries.items()}
    return {name: each for name, each in named.items() if names[name] == 1}


def _own_name(location: str) -> str:
    return location.rstrip("/").rpartition("/")[2]
