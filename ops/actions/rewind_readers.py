"""Finds the scripts' queries that read what a rewound query writes."""

from __future__ import annotations

from dataclasses import replace

from pipelines.admin.rewind_sink_plan import Effect, SinkPlan
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.lineage import definitions_with, spark_readers, stream_readers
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
