"""Decides whether a query that Spark runs can have restore points."""

from __future__ import annotations

from pyspark.sql import DataFrame

from pipelines.config.settings import Settings
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.sources import has_state, stream_sources
from pipelines.scripts.compiler.kafka_options import SERVERS
from pipelines.tables.formats import format_named
from pipelines.tables.writer import Writer

HAS_STATE = "it keeps state in Spark's checkpoint"


def rewind_obstacle(frame: DataFrame, writer: Writer, settings: Settings) -> str:
    """Why the query can never be rewound; empty if it can."""
    if has_state(jvm.analyzed(frame)):
        return HAS_STATE
    for name, options in stream_sources(frame):
        if name != "kafka" and not format_named(name).has_versions:
            return (
                f"its source has the format {name or 'of a custom class'}, and only Kafka and Delta can be read again"
            )
        if name == "kafka" and not settings.is_service_kafka(options.get(SERVERS, "")):
            return "it reads another Kafka cluster, where Rollforward cannot check that the records still exist"
    if writer.is_continuous:
        return "it has a continuous trigger"
    return "its memory sink has no checkpoint" if writer.format.lower() == "memory" else ""
