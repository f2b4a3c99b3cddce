"""Finds the scripts' queries that read what a rewound query writes."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import replace

from pipelines.delivery.restore.plan import Effect, SinkPlan
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, SourceKind
from pipelines.scripts.deployment.lineage import deployed_queries, stream_readers
from statestore.errors import InvalidInput


def require_no_stream(registry: Registry, row: PipelineDefinition, query: str, location: str) -> None:
    """Raise `InvalidInput` if a query streams from the sink of `query` at `location`, or from a part of it."""
    if readers := ", ".join(each.name for each in stream_readers(definitions_with(registry, row), location)):
        raise InvalidInput(
            "other queries stream from the sink, and would fail at the removal or read its rows twice",
            query=query,
            sink=location,
            readers=readers,
            hint="drop these queries, rewind, and deploy them with new checkpoints and empty sinks",
        )


def with_spark_readers(registry: Registry, row: PipelineDefinition, plan: SinkPlan, topic: str) -> SinkPlan:
    """The plan for a result topic, whose rows come twice if a query on Spark reads it. The engine rejects its own readers."""
    if not (readers := ", ".join(spark_readers(definitions_with(registry, row), topic))):
        return plan
    warning = f"these queries on Spark read the topic, and get both the earlier results and the new ones: {readers}"
    return replace(plan, effect=Effect.REPEATED, warnings=(*plan.warnings, warning))


def spark_readers(rows: Iterable[PipelineDefinition], topic: str) -> list[str]:
    """The queries on Spark that may read the topic, each as `pipeline.query`."""
    on_spark = (each for each in deployed_queries(rows) if each.record.engine == SPARK)
    return [each.name for each in on_spark if _may_read(each.record, topic)]


def definitions_with(registry: Registry, row: PipelineDefinition) -> list[PipelineDefinition]:
    """All pipelines. `row` stands for its own, since it may be the definition after a revert."""
    return [row if each.name == row.name else each for each in registry.pipelines()]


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
