"""Reads the format and options of a query's streaming sources from its plan."""

from __future__ import annotations

from pyspark.sql import DataFrame

from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.kafka import kafka_options


def stream_sources(frame: DataFrame) -> list[tuple[str, dict[str, str]]]:
    """Each streaming source's format and options, with names in lower case. A table's location is its `path`."""
    leaves = jvm.items(jvm.analyzed(frame).collectLeaves())
    return [_source(leaf) for leaf in leaves if leaf.isStreaming()]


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
