"""Finds the deployed queries that stream from a table or join it, in all pipelines.

Locations are spelled as in `compiler/lineage.py`, which records them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.scripts.deployment.definition import QueryRecord, Script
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


def stream_readers(rows: Iterable[PipelineDefinition], location: str) -> list[DeployedQuery]:
    """The queries that stream from the table or folder at `location`, or from a part of it."""
    return [each for each in deployed_queries(rows) if any(overlaps(table, location) for table in each.record.tables)]


def table_joiners(rows: Iterable[PipelineDefinition], location: str) -> list[DeployedQuery]:
    """The queries that are known to join the table or folder at `location`, or a part of it, as a static side."""
    joins = ((each, verdict.joins) for each in deployed_queries(rows) if (verdict := each.record.verdict) is not None)
    return [each for each, tables in joins if any(t.location and overlaps(t.location, location) for t in tables)]


def overlaps(source: str, sink: str) -> bool:
    """Whether a source, which may be a glob, names the sink, a part of it, or a folder of which it is a partition."""
    patterns, names = source.split("/"), sink.split("/")
    is_partition = all("=" in name for name in names[len(patterns) :])
    return is_partition and all(map(_matches, patterns, names))


def _matches(pattern: str, name: str) -> bool:
    """Whether one part of Hadoop's glob matches a folder's name."""
    if pattern == name:
        return True
    if (group := re.search(r"\{([^{}]*)\}", pattern)) is None:
        return fnmatchcase(name, pattern.replace("[^", "[!"))
    return any(_matches(pattern[: group.start()] + each + pattern[group.end() :], name) for each in group[1].split(","))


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
