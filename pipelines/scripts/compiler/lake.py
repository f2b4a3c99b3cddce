"""Decides whether a query without state runs on the engine, because it can go from Kafka to its files in Arrow."""

from __future__ import annotations

from pyspark.sql import DataFrame

from pipelines.delivery.lake.logs import DeltaAppends
from pipelines.delivery.lake.support import DELTA, FORMATS, is_lake, is_tested_file_system, why_spark_writes
from pipelines.delivery.stage import DELIVERY
from pipelines.delivery.writer import Writer
from pipelines.scripts.compiler.catalyst import compile_query, jvm, kafka_sources
from pipelines.scripts.compiler.catalyst.keys import streaming_nodes
from pipelines.scripts.compiler.kafka_options import java_source_options
from pipelines.scripts.compiler.query import ALL_IN_ARROW, NO_STATE, STATELESS, CompiledQuery, QueryRequest, RunsOnSpark
from statestore.errors import InvalidConfig

# The engine would drop these steps, with which a script chooses the number of its files.
_LAYOUT_STEPS = {"Repartition", "RepartitionByExpression", "RebalancePartitions"}


def compile_for_lake(request: QueryRequest, checkpoint: str | None) -> CompiledQuery | RunsOnSpark:
    """Compile a stateless query whose own checkpoint is at `checkpoint`, or say why it is left to Spark.

    A query that is deployed on the engine stays there, also if some of its work now needs Spark.
    """
    if request.writer.format.lower() not in FORMATS:
        return STATELESS
    if obstacle := _obstacle(request, checkpoint):
        return RunsOnSpark(NO_STATE + obstacle)
    if request.deployed:
        is_stateless = not any(stage.state_schema for stage in request.deployed)
        stays = is_stateless and request.deployed[-1].kind == DELIVERY
        return compile_query(request, stateless_too=True) if stays else STATELESS
    try:
        compiled = compile_query(request, stateless_too=True)
    except InvalidConfig:
        # Only Spark accepts that.
        return RunsOnSpark(f"{NO_STATE}its source topic does not exist yet")
    if isinstance(compiled, RunsOnSpark):
        return RunsOnSpark(NO_STATE + compiled.reason)
    if any(jvm.kind(node) in _LAYOUT_STEPS for node in streaming_nodes(compiled.plan)):
        return RunsOnSpark(f"{NO_STATE}it chooses the number of its files with coalesce or repartition")
    if compiled.evaluation != ALL_IN_ARROW:
        return RunsOnSpark(f"{NO_STATE}not all its steps would run in Arrow ({compiled.evaluation})")
    return compiled


def keeps_checkpoint(compiled: CompiledQuery) -> bool:
    """Whether the query is one of these. Spark's checkpoint of it holds only offsets, and is kept up to date."""
    return compiled.delivered is not None and len(compiled.nodes) == 1


def why_spark_writes_now(frame: DataFrame, writer: Writer) -> str:
    """Why the sink, or the Delta table as it is now, needs Spark's writer; empty if neither does."""
    reason = why_spark_writes(frame.sparkSession, frame.schema, writer)
    if reason or writer.format.lower() != DELTA:
        return reason
    return DeltaAppends(frame.sparkSession, frame.schema, writer).why_spark_writes()


def _obstacle(request: QueryRequest, checkpoint: str | None) -> str:
    sources = kafka_sources(request.frame)
    if not is_lake(request.writer):
        return "does not name its sink by a path"
    if len(sources) != 1:
        return "reads more than one source"
    if request.deployed:
        return ""
    if not request.uses_arrow:
        return "script_arrow is off"
    if needed := java_source_options(sources):
        return f"its Kafka source sets {needed}"
    if checkpoint and not is_tested_file_system(request.frame.sparkSession, checkpoint):
        return "its checkpoint is neither on a local disk nor in S3"
    reason = why_spark_writes_now(request.frame, request.writer)
    return reason and f"needs Spark's writer because {reason}"
