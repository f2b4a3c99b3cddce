"""Finds the scripts' queries that read what a rewound query writes."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from fnmatch import fnmatchcase

from ops.actions.unseen_queries import possible_queries
from pipelines.delivery.restore.plan import Effect, SinkPlan
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, SourceKind
from statestore.errors import InvalidInput


def require_no_stream(registry: Registry, row: PipelineDefinition, query: str, location: str) -> None:
    """Raise `InvalidInput` if a query streams from the sink of `query` at `location`, or from a part of it."""

    def streams(record: QueryRecord) -> bool:
        return any(_overlaps(table, location) for table in record.tables)

    if readers := _readers(registry, row, streams):
        raise InvalidInput(
            "other queries stream from the sink, and would fail at the removal or read its rows twice",
            query=query,
            sink=location,
            readers=readers,
            hint="drop these queries, rewind, and deploy them with new checkpoints and empty sinks",
        )


def _overlaps(source: str, sink: str) -> bool:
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


def with_spark_readers(registry: Registry, row: PipelineDefinition, plan: SinkPlan, topic: str) -> SinkPlan:
    """The plan for a result topic, whose rows come twice if a query on Spark reads it. The engine rejects its own readers."""
    if not (readers := _readers(registry, row, lambda record: record.engine == SPARK and _may_read(record, topic))):
        return plan
    warning = f"these queries on Spark read the topic, and get both the earlier results and the new ones: {readers}"
    return replace(plan, effect=Effect.REPEATED, warnings=(*plan.warnings, warning))


def _readers(registry: Registry, row: PipelineDefinition, reads: Callable[[QueryRecord], bool]) -> str:
    """Names the readers in all pipelines. `row` stands for its own, since it may be the definition after a revert."""
    rows = (row if each.name == row.name else each for each in registry.pipelines())
    return ", ".join(
        f"{each.name}.{record.name}" for each in rows for record in possible_queries(each) if reads(record)
    )


def _may_read(record: QueryRecord, topic: str) -> bool:
    try:
        return topic in record.topics or any(
            (kind == SourceKind.PATTERN and re.fullmatch(value, topic))
            or (kind == SourceKind.ASSIGN and topic in json.loads(value))
            for kind, value in record.sources
        )
    except (re.error, ValueError):
        # The syntax is one that only Java knows.
        return True
