"""Finds the scripts' queries that read what a rewound query writes."""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import NamedTuple

from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.refs import TableRef
from pipelines.plan.replay import ReplayVerdict
from pipelines.scripts.deployment.lineage import (
    DeployedQuery,
    definitions_with,
    downstream_readers,
    names_table,
    reads_table,
    spark_readers,
    stream_readers,
)
from pipelines.undo.sink_plan import Effect, SinkPlan
from statestore.errors import InvalidInput

DROP_READERS = "drop these queries, rewind, and deploy them with new checkpoints and empty sinks"
SHARED_WITH_READERS = "another writer has appended rows since then, and a deployed query streams from the table"


class Undone(NamedTuple):
    """A table or folder from which the rewind removes rows. For a Delta table, they follow the version `kept`.

    has_changes: some of the later commits were no plain appends.
    aliases: the other locations under which deployed queries know it.
    """

    location: str
    table_id: str = ""
    kept: int = -1
    has_changes: bool = False
    url: str = ""
    aliases: tuple[str, ...] = ()

    def is_at(self, location: str) -> bool:
        """Whether a query's location names it."""
        return names_table(location, self.location, self.aliases)

    def is_among(self, sources: Iterable[str]) -> bool:
        """Whether one of a query's sources has its rows."""
        return any(reads_table(each, self.location, self.aliases) for each in sources)


def known_verdict(query: str, verdict: ReplayVerdict | None) -> ReplayVerdict:
    """The verdict on a `pipeline.query` in a chain. Raises `InvalidInput` unless it says what the query streams from."""
    if verdict is None or verdict.streams is None:
        reason = (
            "its script starts it after waiting for another query, and no driver of this release has yet seen its plan"
        )
        raise cannot_go_back(query, reason, "let its pipeline run up to that query, and then rewind")
    return verdict


def cannot_go_back(query: str, reason: str, hint: str = DROP_READERS) -> InvalidInput:
    """The error for a `pipeline.query` that streams from a restored table."""
    return InvalidInput("a query downstream cannot go back", query=query, reason=reason, hint=hint)


def require_no_stream(
    registry: Registry,
    row: PipelineDefinition,
    query: str,
    location: str,
    taken: Collection[str] = (),
    aliases: Collection[str] = (),
) -> None:
    """Raise `InvalidInput` if a query streams from the sink of `query` at `location`, or from a part of it.

    taken: the readers, each as `pipeline.query`, that the rewind takes along.
    """
    rows = definitions_with(registry, row)
    if not (direct := [each for each in stream_readers(rows, location, aliases) if each.name not in taken]):
        return
    readers = ", ".join(each.name for each in downstream_readers(rows, [location, *aliases]) if each.name not in taken)
    if obstacle := next(filter(None, (why_not_taken(each, location, aliases) for each in direct)), ""):
        hint = f"{obstacle}; {DROP_READERS}"
    elif taken:
        hint = "they were deployed after the rewind was planned, or read a table that is no longer declared; drop them"
    else:
        hint = "add --downstream to rewind them too"
    raise InvalidInput(
        "other queries stream from the sink, and would fail at the removal or read its rows twice",
        query=query,
        sink=location,
        readers=readers,
        hint=hint,
    )


def why_not_taken(reader: DeployedQuery, location: str, aliases: Collection[str] = ()) -> str:
    """Why `--downstream` cannot take this reader of a location along, as far as its record shows; empty if it can."""
    streams = (reader.record.verdict and reader.record.verdict.streams) or ()
    if reads_files(streams, location, aliases):
        return f"{reader.name} reads it through a file source, and only a Delta source can pass over removed rows"
    if reader.record.rewind_obstacle:
        return f"{reader.name} cannot be rewound, because {reader.record.rewind_obstacle}"
    return ""


def reads_files(streams: Iterable[TableRef], location: str, aliases: Collection[str]) -> bool:
    """Whether one of a query's sources gets rows of a table in another way than from its log."""
    own = (each for each in streams if reads_table(each.location, location, aliases))
    return not all(each.has_versions and names_table(each.location, location, aliases) for each in own)


def with_spark_readers(registry: Registry, row: PipelineDefinition, plan: SinkPlan, topic: str) -> SinkPlan:
    """The plan for a result topic, whose rows come twice if a query on Spark reads it. The engine rejects its own readers."""
    if not (readers := ", ".join(spark_readers(definitions_with(registry, row), topic))):
        return plan
    warning = f"these queries on Spark read the topic, and get both the earlier results and the new ones: {readers}"
    return replace(plan, effect=Effect.REPEATED, warnings=(*plan.warnings, warning))
