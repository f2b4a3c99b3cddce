"""Chooses for each micro-batch of a query who reads, computes and writes it: Arrow or Spark."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import structlog
from pyspark.errors import PythonException
from pyspark.sql import DataFrame, SparkSession

from pipelines.config.settings import Settings
from pipelines.delivery.lake.parquet import NeedsSparkWriter
from pipelines.delivery.writer import Writer
from pipelines.engine.data_errors import cause_of
from pipelines.engine.variants import FALLBACK_BATCHES
from pipelines.operators.base import BatchTime
from pipelines.script_runtime.arrow_batches import hooks
from pipelines.script_runtime.arrow_batches.files import BatchFiles
from pipelines.script_runtime.arrow_batches.source import BatchSource, OwnClient, offsets_in
from pipelines.script_runtime.arrow_batches.workers import can_connect
from pipelines.scripts.compiler.catalyst import jvm, wire
from pipelines.scripts.compiler.catalyst.jvm import Plan
from pipelines.scripts.compiler.catalyst.lowering.micro_batches import BatchPlan, Translation
from pipelines.scripts.compiler.catalyst.lowering.scope import StaysInSpark
from pipelines.scripts.compiler.stateless import why_all_in_spark, why_spark_reads, why_workers_cannot_write
from pipelines.spark.cluster import is_cluster
from pipelines.spark.streams import active_query

log = structlog.get_logger()


@dataclass(frozen=True)
class Thresholds:
    """The least numbers of offsets for which Arrow saves more than it costs.

    start: in all large batches so far. It pays for translating the plan and for starting the Python workers.
    """

    batch: int = 40_000
    task: int = 10_000
    start: int = 400_000


@dataclass(frozen=True)
class _Translated:
    plan: BatchPlan
    hand_over: Translation | None
    whole: Translation | None


class ArrowBatches:
    """Speeds up the query `name`, if it is started within `starting`. Spark calls the rest in the query's thread."""

    thresholds = Thresholds()

    def __init__(
        self, name: str, frame: DataFrame, writer: Writer, settings: Settings, masked: Callable[[str], str]
    ) -> None:
        self._frame = frame
        self._writer = writer
        self._settings = settings
        self._masked = masked
        self._log = log.bind(query=name)
        self._logged: set[object] = set()
        self._offsets = 0
        self._query: Any = None
        self._is_open = False
        self._client: OwnClient | None = None
        self._files: BatchFiles | None = None
        self._translated: _Translated | None = None
        # The batch that workers may write, by its id, and the first id for which they may after a failure.
        self._writable: dict[int, tuple[BatchSource, Translation, BatchTime]] = {}
        self._writes_from = 0

    def starting(self) -> AbstractContextManager[None]:
        """The block in which to start the query."""
        if not self._settings.script_arrow or why_all_in_spark(self._frame, self._writer):
            return nullcontext()
        return hooks.rewriting_plans(self._frame.sparkSession, self._rewrite)

    def _rewrite(self, plan: Plan, relation: Plan) -> Plan | None:
        if self._query is None:
            session = self._frame.sparkSession
            self._query = active_query(session, str(session.sparkContext.getLocalProperty("sql.streaming.queryId")))
        try:
            source = self._large_source(relation)
            return plan if source is None else self._with_arrow(plan, source)
        except Exception as error:
            # If the cause is the source's, Spark raises its own error next.
            self.failed("Spark computes the batch", error)
            return plan if self._query.isActive() else None

    def _large_source(self, relation: Plan) -> BatchSource | None:
        """The batch's source, or None if Arrow would gain nothing."""
        known = self._translated
        if (known and not known.hand_over and not known.whole) or (
            size := offsets_in(relation)
        ) < self.thresholds.batch:
            return None
        self._offsets += size
        if self._offsets < self.thresholds.start:
            return None
        if not self._is_open:
            self._open()
        source = BatchSource(self._frame.sparkSession, relation)
        return source if source.ranges and size >= self.thresholds.task * len(source.ranges) else None

    def _open(self) -> None:
        context = self._frame.sparkSession.sparkContext
        # The query's own session has the settings that the script's had at the start.
        session = SparkSession(context, self._query.sparkSessionForStream())
        self._frame = frame = DataFrame(self._frame._jdf, session)
        if not why_spark_reads(frame, self._settings.is_service_kafka):
            kafka = self._settings.kafka_config()
            # Executors may reach the cluster only at the script's address.
            if (
                not is_cluster(self._settings)
                or context.range(1, numSlices=1).map(lambda _: can_connect(kafka)).first()
            ):
                self._client = OwnClient(kafka)
        if not why_workers_cannot_write(frame, self._writer):
            self._files = BatchFiles(session, frame.schema, self._writer)
            self.precede_sink(self._query)
        self._is_open = True

    def precede_sink(self, query: Any) -> None:
        """Have the JVM's query offer each batch to `write` before its sink."""
        hooks.precede_sink(self._frame.sparkSession, query, self._add_batch)

    def _with_arrow(self, plan: Plan, source: BatchSource) -> Plan:
        known = self._translated
        batch = BatchPlan(source.session, plan, known.plan if known else None)
        if known is None or not batch.has_steps_of(known.plan):
            known = self._translated = self._translate(batch)
        if not known.hand_over and not known.whole:
            return plan
        reads = "Arrow" if source.use(self._client) else "Spark"
        self._log_once("using Arrow in large batches", reads=reads, writes="Arrow" if known.whole else "Spark")
        time = BatchTime(batch.processing_ms)
        if known.whole is not None:
            batch_id = int(str(source.session.sparkContext.getLocalProperty("streaming.sql.batchId")))
            self._writable = {batch_id: (source, known.whole, time)}
        if (first := known.hand_over) is None:
            return plan
        rows = source.frame(first.columns, partial(first.steps.aligned, time=time), first.steps.aligned_schema)
        top = batch.path[first.depth]
        result = wire.received(first.over(source.scan(rows, first.leaf), time.processing_ms), jvm.items(top.output()))
        stage = jvm.sql_class("execution.adaptive.LogicalQueryStage")(top, result)
        return plan.transformDown(jvm.substitution({top: stage}))

    def _translate(self, batch: BatchPlan) -> _Translated:
        hand_over = whole = None
        with suppress(StaysInSpark):
            hand_over = batch.hand_over()
        with suppress(StaysInSpark):
            whole = None if self._files is None else batch.whole()
        return _Translated(batch, hand_over, whole)

    def _add_batch(self, batch_id: int, rows: Any) -> bool:
        records = self.write(batch_id, as_batch=batch_id)
        if records is not None:
            hooks.count_input(rows, records)
        return records is not None

    def write(self, batch_id: int, *, as_batch: int) -> int | None:
        """Write the running batch from Arrow, under the id `as_batch`. Returns its records; None if Spark must write it."""
        batch = self._writable.pop(batch_id, None)
        if batch is None or self._files is None or batch_id < self._writes_from:
            return None
        try:
            return self._files.write(self._query.id().toString(), as_batch, *batch)
        except NeedsSparkWriter as reason:
            self._log_once("using Spark's writer", because=str(reason))
        except Exception as error:
            # The sink checks its log first, and raises its own error if it fails too.
            self.failed("Spark writes the batch", error)
        self._writes_from = batch_id + FALLBACK_BATCHES
        return None

    def failed(self, consequence: str, error: Exception) -> None:
        """Report an error after which Spark takes over, unless the query was stopped."""
        if self._query.isActive():
            # A worker's traceback ends with its cause.
            cause = str(error).strip().splitlines()[-1] if isinstance(error, PythonException) else cause_of(error)
            self._log.warning(f"could not use Arrow; {consequence}", error=self._masked(cause))

    def _log_once(self, message: str, **fields: str) -> None:
        if (key := (message, *fields.values())) not in self._logged:
            self._logged.add(key)
            self._log.info(message, **fields)
