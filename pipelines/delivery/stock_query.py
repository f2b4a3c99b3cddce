"""Feeds a Spark sink through a stateless Structured Streaming query with the script's `writeStream` settings.

The query's source is Spark's MemoryStream. One batch of it holds a "ticket" per Spark task, which says what that task
reads from the internal Kafka topic of results. The checkpoint is a temporary folder. It is written anew whenever the
query starts, and tells Spark the query id and the next batch id, by which Delta and other sinks recognize a replay.

A Python data source would need one more Python process per query. The cost of MemoryStream is that it is private API, so
it must be checked with each version of Spark, as must the checkpoint's layout.
"""

from __future__ import annotations

import json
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

from pipelines.delivery.base import Delivery, SinkFailed, secret_values, sink_failed
from pipelines.delivery.delta_log import committed_version, delta_table
from pipelines.delivery.file_log import FileLog
from pipelines.delivery.iceberg_log import IcebergTable, Mark
from pipelines.delivery.ledger import holds_batch, require_no_later_batch
from pipelines.delivery.rows import DeliveredRows, tickets_of
from pipelines.delivery.spark_logs import COMMIT_ENTRY, offsets_entry
from pipelines.delivery.writer import Writer
from pipelines.spark.frames import analyzed, cloned
from pipelines.spark.java import temporary_folder
from pipelines.spark.streams import stop_query

_QUERY_OPTIONS = {
    # Spark allows complete mode only after an aggregate, and ours is in an earlier stage.
    "spark.sql.streaming.unsupportedOperationCheck": "false",
    "spark.sql.streaming.checkpoint.fileChecksum.enabled": "false",
    "spark.sql.streaming.numRecentProgressUpdates": "1",
    "spark.sql.streaming.pollingDelay": "50ms",
}
_FILE_SINK, _DELTA_SINK = "FileSink[", "DeltaSink["
# -1 is the offset of an empty MemoryStream.
_OFFSETS = offsets_entry(-1, processing_ms=0, conf={})


def stream_writer(frame: DataFrame, said: Writer) -> DataStreamWriter:
    """Spark's writer with the script's settings, apart from the trigger, the checkpoint and a `foreachBatch` function."""
    writer = DataStreamWriter(frame).outputMode(said.output_mode)
    writer = writer.foreach(said.function) if said.format == "foreach" else writer.format(said.format)
    writer.options(**{name: value for name, value in said.options.items() if name != "checkpointlocation"})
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
        self._file_log: FileLog | None = None
        self._delta_path = ""
        self._iceberg: IcebergTable | None = None
        self._running: _Running | None = None
        self._written: tuple[str, int] | None = None
        self._stopping = threading.Lock()

    def open(self) -> None:
        if self._is_open:
            return
        running = self._start(str(uuid.uuid4()), 0, 1)
        # Only Spark knows whether a format or a table is a file sink, and where a table's files are.
        sink = running.query.streamingQuery().sink().toString()
        if sink.startswith(_FILE_SINK):
            self._file_log = FileLog(self._session, sink[len(_FILE_SINK) : -1])
        elif sink.startswith(_DELTA_SINK):
            self._delta_path = sink[len(_DELTA_SINK) : -1]
        else:
            self._iceberg = IcebergTable.of_sink(self._session, self._writer)
        if self._iceberg is not None:
            self._iceberg.use_new_file_names()
        if not self._is_memory:
            self._stop()
        self._is_open = True

    def write(self, delivery: Delivery) -> int:
        self._rows.take_count()
        if self._written == (delivery.identity, delivery.batch_id):
            return 0
        try:
            self.open()
            if not self._is_in_iceberg(delivery):
                self._run(self._query_for(delivery), delivery)
            if self._iceberg is not None:
                self._iceberg.revert_duplicates(Mark(delivery.identity))
                # The script's session has its own cache of tables, which must show the new rows.
                IcebergTable(self._script_session, self._writer.table, self._writer.options).load()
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

    def _is_in_iceberg(self, delivery: Delivery) -> bool:
        """Whether the sink is an Iceberg table that holds this batch. Raises if it holds a later one, or cannot tell."""
        if self._iceberg is None or self._running is not None:
            return False
        last = self._iceberg.last_batch(delivery.identity, delivery.batch_id, delivery.planned_ms)
        return holds_batch(delivery.batch_id, last=last)

    def _query_for(self, delivery: Delivery) -> _Running:
        running = self._running
        if self._is_memory:
            return running or self._start(delivery.identity, 0, 1)
        batch_id = delivery.batch_id if self._file_log is None else self._file_log.claim(self._owner, delivery)
        if running is not None and (running.identity, running.next_id) == (delivery.identity, batch_id):
            return running
        self._stop()
        if self._delta_path:
            # Delta would skip the batch silently.
            committed = committed_version(delta_table(self._session, path=self._delta_path), delivery.identity)
            require_no_later_batch(batch_id, last=committed)
        tasks = min(delivery.partitions, self._session.sparkContext.defaultParallelism)
        return self._start(delivery.identity, batch_id, tasks)

    def _run(self, running: _Running, delivery: Delivery) -> None:
        running.stream.addData(self._java.PythonUtils.toSeq(tickets_of(delivery, running.tasks)))
        running.query.processAllAvailable()
        # That call also returns when the query is stopped.
        if not (running.checkpoint / "commits" / str(running.next_id)).exists():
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
            _write_checkpoint(checkpoint, identity, batch_id)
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


def _write_checkpoint(folder: Path, identity: str, next_id: int) -> None:
    files = {"metadata": json.dumps({"id": identity})}
    if next_id > 0:
        files |= {f"offsets/{number}": _OFFSETS for number in range(max(0, next_id - 2), next_id)}
        files[f"commits/{next_id - 1}"] = COMMIT_ENTRY
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
