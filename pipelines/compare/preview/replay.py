"""Runs one query of a side on Structured Streaming, with a checkpoint in scratch space.

Each batch is written into the offset log first. Spark then takes it for an unfinished one, and runs exactly that.
"""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from pyspark.sql import DataFrame
from pyspark.sql.streaming import DataStreamWriter

from pipelines.checkpoint.entries import initial_offsets_entry, parse_offset
from pipelines.checkpoint.files import CheckpointFiles, CommittedBatch
from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.compare.lineage import Lineage
from pipelines.compare.preview.batches import Batch, Batches
from pipelines.compare.preview.case import QueryRun, Task, Versions
from pipelines.compare.preview.guard import is_redirected
from pipelines.compare.preview.outputs import Outputs, brokers_of, input_name, key_of, topic_name
from pipelines.compare.stock import kafka_records
from pipelines.config.masking import without_secrets
from pipelines.delivery.guarantees import describe_sink
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.sources import has_state, with_options
from pipelines.spark.hadoop import Folder
from pipelines.tables.calls.changes import Change, Effect
from pipelines.tables.formats import format_named, is_file_format
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer

# The job's consumer group, and the limits that the planned batches replace.
_KAFKA_OPTIONS = dict.fromkeys(("kafka.group.id", "maxOffsetsPerTrigger", "minOffsetsPerTrigger"))
_OWN_OPTIONS = ("checkpointlocation", "queryname", "asyncprogresstrackingenabled")


class Replay:
    """`frame` has a session of its own, and `writer` is what the script said. The checkpoint goes to `folder`."""

    def __init__(self, task: Task, frame: DataFrame, writer: Writer, outputs: Outputs, folder: Path) -> None:
        self._task, self._writer, self._outputs, self._folder = task, writer, outputs, folder
        self._frame = with_options(frame, "kafka".__eq__, _KAFKA_OPTIONS)
        self._session, self._location = frame.sparkSession, f"file:{folder}"
        self._files = CheckpointFiles(self._session, self._location)
        self._checkpoint = HeldCheckpoint(self._session, self._location)
        self._options = {name: value for name, value in writer.options.items() if name not in _OWN_OPTIONS}
        self._change = Change(Effect.SAVE, writer.table or "", writer.options.get("path", ""))
        self._change = replace(self._change, format=writer.format.lower(), options=self._options)
        self._is_called = task.is_called and writer.function is not None
        self._writes_sink = writer.function is None and is_redirected(self._session, self._change)
        if writer.format.lower() == "kafka":
            self._frame = kafka_records(self._frame, writer)

    def run(self, versions: Versions, time_ms: int, on_batch: Callable[[int], None]) -> QueryRun:
        """Run all batches, with this processing time. `on_batch` gets the step of each. Raises Spark's errors."""
        point = self._task.member.point
        assert point is not None
        batches = Batches(self._frame, self._task.start, versions, is_first=point.batch < 0)
        self._begin()
        no_data_batches = self._session.conf.get("spark.sql.streaming.noDataMicroBatches.enabled") == "true"
        evicts = no_data_batches and has_state(jvm.analyzed(self._frame))
        count = 0
        for batch in batches:
            on_batch(batch.step)
            self._run(batch, time_ms + batch.step)
            last = CommittedBatch.read(self._files, self._files.planned_batches()[-1])
            if evicts and last.next_watermark_ms > last.watermark_ms:
                # As in a query that keeps up with its input.
                self._run(batch._replace(starts=batch.ends), time_ms + batch.step)
            count += 1
        records = 0 if self._task.member.upstream else batches.records
        return QueryRun(self._sink_key(), Lineage(self._frame).columns, records, count)

    def _begin(self) -> None:
        start = self._task.start
        if start.checkpoint is not None:
            shutil.copytree(start.checkpoint, self._folder)
        else:
            for number, line in enumerate(start.lines):
                self._files.write(f"sources/{number}/0", initial_offsets_entry(parse_offset(line)).encode())
        sink = open_sink(self._session, self._writer)
        if self._writes_sink and is_file_format(sink.spec.format) and sink.path:
            # Its log takes only the batch after its last.
            last = max(self._files.planned_batches(), default=-1)
            if sink.last_batch("") > last:
                Folder(self._session, sink.path).delete(format_named(sink.spec.format).log_folder)
            if last >= 0:
                sink.skip_batches(last)

    def _run(self, batch: Batch, time_ms: int) -> None:
        self._checkpoint.jump(batch.starts)
        self._checkpoint.plan(list(batch.ends.values()), time_ms)
        self._checkpoint.let_start()
        writer = self._stream_writer().outputMode(self._writer.output_mode).trigger(once=True)
        writer.option("checkpointLocation", self._location)
        try:
            has_table = self._writes_sink and self._writer.table is not None
            (writer.toTable(str(self._writer.table)) if has_table else writer.start()).awaitTermination()
            if self._writes_sink:
                self._outputs.expect(self._session, self._change, self._frame.schema)
        finally:
            self._outputs.note_written(batch.step)

    def _stream_writer(self) -> DataStreamWriter:
        said, writer = self._writer, DataStreamWriter(self._frame)
        if self._is_called and said.format == "foreach":
            return writer.foreach(said.function)
        if not self._writes_sink:
            return writer.foreachBatch(self._take_batch)
        writer.format(said.format).options(**self._options)
        if said.partition_by:
            writer.partitionBy(*said.partition_by)
        return writer.clusterBy(*said.cluster_by) if said.cluster_by else writer

    def _take_batch(self, rows: DataFrame, batch_id: int) -> None:
        """A function's input counts even if it is called, since it may pass that on through Python."""
        said = self._writer
        self._outputs.capture(self._sink_key(), rows, **{"output mode": said.output_mode}, **brokers_of(said.options))
        if self._is_called:
            said.function(rows, batch_id)

    def _sink_key(self) -> str:
        writer = self._writer
        if self._writes_sink:
            path = open_sink(self._session, writer).path
            return path and key_of(Folder(self._session, path).url())
        if writer.function is not None:
            return input_name(self._task.member.name)
        if writer.format.lower() == "kafka":
            return topic_name(writer.options.get("topic", ""))
        has_target = writer.table is not None or "path" in writer.options
        return without_secrets(describe_sink(writer)) if has_target else f"{writer.format} of {self._task.member.name}"
