"""Builds the sink of a script's query that runs on the engine and has a delivery stage."""

from collections.abc import Callable
from typing import Any

from pyspark.sql import SparkSession

from pipelines.config.settings import Settings
from pipelines.delivery.base import Sink
from pipelines.delivery.checkpointed_sink import CheckpointedSink
from pipelines.delivery.sinks import sink_of
from pipelines.delivery.stage import sink_identity
from pipelines.metastore.deploy import DeployedStage
from pipelines.plan.stage import FIRST_TRIGGER, is_appended
from pipelines.script_runtime.queries.function_tables import FunctionTables
from pipelines.scripts.compiler.lake import keeps_checkpoint
from pipelines.scripts.compiler.planner import PlannedQuery, own_checkpoint
from pipelines.scripts.compiler.task_counts import definition_of
from pipelines.tables.base import SinkMark
from pipelines.tables.marks import mark_sink
from pipelines.tables.writer import Writer
from statestore.kafka.admin import Admin
from statestore.log.batch_log import Planned


def query_sink(
    session: SparkSession, planned: PlannedQuery, newest: Callable[[], Planned | None], *, owner: str, **options: Any
) -> Sink:
    """`newest` gives the plan of the first stage's latest batch. `owner` and `options` go to `sink_of`."""
    compiled = planned.compiled
    assert compiled is not None and compiled.delivered is not None
    sink = sink_of(session, compiled.delivered, planned.writer, owner=owner, **options)
    location = own_checkpoint(session, planned.writer)
    if location is None or not keeps_checkpoint(compiled) or is_appended(planned.stages[-1]):
        return sink
    repeats_batch = FIRST_TRIGGER in definition_of(planned.stages[0])
    known = definition_of(planned.stages[-1]).get("first_batch", 0) + repeats_batch
    return CheckpointedSink(session, sink, planned.writer, location=location, owner=owner, known=known, newest=newest)


def delivered_mark(
    session: SparkSession, writer: Writer, last: DeployedStage, settings: Settings, tables: FunctionTables | None = None
) -> SinkMark | None:
    """The mark of the sink that the delivery stage `last` writes, or of the `tables` of its function."""
    identity = sink_identity(last.pipeline, last.stage.name, Admin(settings.kafka_config()), last.generation)
    if tables is not None:
        return tables.mark().of(identity)
    return mark_sink(session, writer, identity, retention_s=settings.snapshot_retention_s)
