"""Feeds a Spark sink through a stateless Structured Streaming query with the script's `writeStream` settings.

The query's source is Spark's MemoryStream. One batch of it holds a "ticket" per Spark task, which says what that task
reads from the internal Kafka topic of results. The checkpoint is a temporary folder. It is written anew whenever the
query starts, and tells Spark the query id and the next batch id, by which Delta and other sinks recognize a replay.

A Python data source would need one more Python process per query. The cost of MemoryStream is that it is private API, so
it must be checked with each version of Spark, as must the checkpoint's layout.
"""

import shutil
import tempfile
import threading
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming import DataStreamWriter, StreamingQuery
from pyspark.sql.types import StructType

from pipelines.checkpoint.entries import is_committed, write_memory_checkpoint
from pipelines.config.masking import secret_values
from pipelines.delivery.base import sink_failed
from pipelines.delivery.rows import DeliveredRows, tickets_of
from pipelines.spark.frames import analyzed, cloned
from pipelines.spark.java import temporary_folder
from pipelines.spark.scala import active
from pipelines.spark.streams import stop_query
from pipelines.tables.base import Table, TableSpec
from pipelines.tables.batch import Delivery, SinkFailed
from pipelines.tables.open import open_started_sink
from pipelines.tables.stamping import NOTE_OPTION
from pipelines.tables.writer import Writer

_QUERY_OPTIONS = {
    # Spark allows complete mode only after an aggregate, and ours is in an earlier stage.
    "spark.sql.streaming.unsupportedOperationCheck": "false",
    "spark.sql.streaming.checkpoint.fileChecksum.enabled": "false",
    "spark.sql.streaming.numRecentProgressUpdates": "1",
    "spark.sql.streaming.pollingDelay": "50ms",
}


def stream_writer(frame: DataFrame, said: Writer) -> DataStreamWriter:
    """Spark's writer with the script's settings, apart from the trigger, the checkpoint and a `foreachBatch` function."""
    writer = DataStreamWriter(frame).outputMode(said.output_mode)
    writer = writer.foreach(said.function) if said.format == "foreach" else writer.format(said.format)
    writer.options(**{name: value for name, value in said.options.items() if name != "checkpointlocation"})
    if said.stamp:
        writer.option(NOTE_OPTION, said.stamp)
    if said.query_name:
        writer.queryName(said.query_name)
    if said.partition_by:
        writer.partitionBy(*said.partition_by)
    if said.cluster_by:
        writer.clusterBy(*said.cluster_by)
    return writer


@dataclass
class _Running:
    query: Any
    stream: Any
    checkpoint: Path
    identity: str
    next_id: int
    tasks: int


class StockQuerySink:
    """Delivers to any of Spark's streaming sinks.

    `owner` names the pipeline and the query in the folder of a file sink.
    """

    def __init__(self, session: SparkSession, schema: StructType, writer: Writer, owner: str) -> None:
        self._script_session, self._session = session, cloned(session)
        for name, value in _QUERY_OPTIONS.items():
            self._session.conf.set(name, value)
        self._java: Any = session._jvm
        self._rows = DeliveredRows(session, schema)
        self._writer, self._owner = writer, owner
        self._is_memory = writer.format.lower() == "memory"
        self._is_open = False
        self._table = Table(self._session, TableSpec(writer.format, writer.options))
        self._running: _Running | None = None
        self._written: tuple[str, int] | None = None
        self._stopping = threading.Lock()

    def open(self) -> None:
        if self._is_open:
            return
        running = self._start(str(uuid.uuid4()), 0, 1)
        self._table = open_started_sink(self._session, self._writer, running.query.streamingQuery().sink().toString())
        self._table.before_stream()
        if not self._is_memory:
            self._stop()
        self._is_open = True

    def write(self, delivery: Delivery) -> int:
        self._rows.take_count()
        if self._written == (delivery.identity, delivery.batch_id):
            return 0
        try:
            with active(self._session):
                self.open()
                if (running := self._query_for(delivery)) is not None:
                    self._run(running, delivery)
                self._table.after_batch(delivery.identity, self._script_session)
        except Exception as error:
            # A memory sink's rows live in its query.
            if not (self._is_memory and self._running and self._running.query.isActive()):
                self._stop()
            raise sink_failed(error, delivery, secret_values(self._writer.options)) from error
        self._written = (delivery.identity, delivery.batch_id)
        return self._rows.take_count()

    def cancel(self) -> None:
        if not self._is_memory:
            self._stop()

    def close(self) -> None:
        self._stop()

    def _query_for(self, delivery: Delivery) -> _Running | None:
        """The query that takes this batch next; None if the sink must not get it again."""
        running = self._running
        if self._is_memory:
            return running or self._start(delivery.identity, 0, 1)
        batch_id = self._table.claim(self._owner, delivery)
        if running is not None and (running.identity, running.next_id) == (delivery.identity, batch_id):
            return running
        self._stop()
        if self._table.must_skip(delivery):
            return None
        tasks = min(delivery.partitions, self._session.sparkContext.defaultParallelism)
        return self._start(delivery.identity, batch_id, tasks)

    def _run(self, running: _Running, delivery: Delivery) -> None:
        running.stream.addData(self._java.PythonUtils.toSeq(tickets_of(delivery, running.tasks)))
        running.query.processAllAvailable()
        # That call also returns when the query is stopped.
        if not is_committed(running.checkpoint, running.next_id):
            raise SinkFailed("the delivery query stopped before it had written the batch")
        running.next_id += 1

    def _start(self, identity: str, batch_id: int, tasks: int) -> _Running:
        sql = self._java.org.apache.spark.sql
        stream = sql.execution.streaming.runtime.MemoryStream.apply(
            self._session._jsparkSession, tasks, sql.Encoders.BINARY()
        )
        writer = stream_writer(self._rows.of_tickets(DataFrame(stream.toDF(), self._session)), self._writer)._jwrite
        checkpoint = Path(tempfile.mkdtemp(prefix="delivery-", dir=temporary_folder(self._session)))
        try:
            write_memory_checkpoint(checkpoint, identity, batch_id)
            writer.option("checkpointLocation", f"file:{checkpoint}")
            query = writer.start() if self._writer.table is None else writer.toTable(self._writer.table)
        except BaseException:
            shutil.rmtree(checkpoint, ignore_errors=True)
            raise
        self._running = running = _Running(query, stream, checkpoint, identity, batch_id, tasks)
        # Spark reads the checkpoint in the query's thread.
        query.processAllAvailable()
        if self._is_memory:
            self._share_view(str(self._writer.query_name))
        return running

    def _share_view(self, name: str) -> None:
        plan = analyzed(self._session.table(name))
        dataset = self._java.org.apache.spark.sql.classic.Dataset
        dataset.ofRows(self._script_session._jsparkSession, plan).createOrReplaceTempView(name)

    def _stop(self) -> None:
        with self._stopping:
            running, self._running = self._running, None
        if running is not None:
            try:
                stop_query(StreamingQuery(running.query), self._session.sparkContext)
            finally:
                shutil.rmtree(running.checkpoint, ignore_errors=True)
