"""Reads the format and options of a query's streaming sources from its plan, and whether it has state."""

from __future__ import annotations

from pyspark.sql import DataFrame

from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.kafka import kafka_options
from pipelines.scripts.compiler.catalyst.keys import streaming_nodes
from pipelines.scripts.compiler.catalyst.static_sides import with_ctes_inlined

# The beginnings of the names of logical plan nodes that have a state store when all their inputs are streams.
_STATEFUL = ("Aggregate", "Deduplicate", "Distinct", "Join", "GlobalLimit", "FlatMapGroups", "TransformWithState")


def stream_sources(frame: DataFrame) -> list[tuple[str, dict[str, str]]]:
    """Each streaming source's format and options, with names in lower case. A table's location is its `path`."""
    return _sources_below(_inlined(frame))


def sources_by_watermark(frame: DataFrame) -> list[list[tuple[str, dict[str, str]]]]:
    """For each `withWatermark`, the `stream_sources` whose rows advance it."""
    return [_sources_below(node) for node in streaming_nodes(_inlined(frame)) if jvm.kind(node) == "EventTimeWatermark"]


def _inlined(frame: DataFrame) -> jvm.Plan:
    plan = jvm.analyzed(frame)
    return with_ctes_inlined(plan) if jvm.contains(plan, "CTE") else plan


def _sources_below(plan: jvm.Plan) -> list[tuple[str, dict[str, str]]]:
    return [_source(leaf) for leaf in jvm.items(plan.collectLeaves()) if leaf.isStreaming()]


def _source(leaf: jvm.Plan) -> tuple[str, dict[str, str]]:
    if (options := kafka_options(leaf)) is not None:
        return "kafka", options
    if jvm.kind(leaf) == "StreamingRelation":
        source = leaf.dataSource()
        options = {pair._1().lower(): pair._2() for pair in jvm.items(source.options())}
        return source.className().lower(), options
    if jvm.kind(leaf) != "StreamingRelationV2":
        return "", {}
    options = {name.lower(): value for name, value in leaf.extraOptions().asCaseSensitiveMap().items()}
    properties = leaf.table().properties()
    if location := properties.get("location"):
        options["path"] = location
    return (properties.get("provider") or leaf.sourceName()).lower(), options


def has_state(plan: jvm.Plan) -> bool:
    """Whether Spark needs a state store to run this streaming plan."""
    children = jvm.items(plan.children())
    streams = [child for child in children if child.isStreaming()]
    kind = jvm.kind(plan)
    # Only a join has no state when one of its inputs is static.
    if streams and kind.startswith(_STATEFUL) and (kind != "Join" or len(streams) == len(children)):
        return True
    return any(map(has_state, streams))
