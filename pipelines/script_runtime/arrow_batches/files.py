"""Writes a micro-batch to a Parquet or Delta sink from Spark's Python workers.

    1 begin      leave the batch to the sink if its log holds it
    2 write      each task uploads its files, and returns the few records that Arrow cannot decide
    3 complete   Spark evaluates those, and the driver uploads their files
    4 commit     one entry in the sink's log lists all files, under Spark's query id and batch id

A failure before step 4 deletes the files. A crash can leave files that the log never lists, as with Spark's writer.
"""

from __future__ import annotations

import pickle
import tempfile
import uuid
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql.types import StructType

from pipelines.delivery.base import Delivery
from pipelines.delivery.file_log import FileLog
from pipelines.delivery.hadoop import Folder
from pipelines.delivery.lake.logs import Commit, DeltaAppends
from pipelines.delivery.lake.parquet import DataFile, NeedsSparkWriter, ParquetFiles
from pipelines.delivery.lake.support import DELTA
from pipelines.delivery.lake.uploads import uploader_of
from pipelines.delivery.writer import Writer
from pipelines.operators.base import BatchTime
from pipelines.script_runtime.arrow_batches.source import BatchSource
from pipelines.script_runtime.arrow_batches.workers import WRITTEN, FileWriter, Written
from pipelines.scripts.compiler.catalyst import wire
from pipelines.scripts.compiler.catalyst.lowering.micro_batches import Translation
from pipelines.scripts.compiler.catalyst.segments import applied
from pipelines.spark.arrow_frames import arrow_schema, batches_of, frame_of
from statestore.failpoints import reach

# For all tasks together. The driver holds these records.
_UNDECIDED_BYTES_MAX = 32 * 1024 * 1024


class BatchFiles:
    """The sink of a query whose rows have `schema`. `why_workers_cannot_write` must have found no reason."""

    def __init__(self, session: SparkSession, schema: StructType, writer: Writer) -> None:
        path = writer.options["path"]
        self._session = session
        self._levels = len(writer.partition_by)
        self._folder = Folder(session, path)
        self._upload = uploader_of(session, path)
        self._files = ParquetFiles.of_sink(session, schema, writer)
        self._typed = wire.Typed(arrow_schema(schema))
        self._log = DeltaAppends(session, schema, writer) if writer.format.lower() == DELTA else FileLog(session, path)

    def write(
        self, query_id: str, batch_id: int, source: BatchSource, whole: Translation, time: BatchTime
    ) -> int | None:
        """Write and commit the batch, and return its number of records; None if the log holds it already."""
        if (commit := self._begin(query_id, batch_id)) is None:
            return None
        attempt = uuid.uuid4().hex[:12]
        room = _UNDECIDED_BYTES_MAX // len(source.ranges)
        writer = FileWriter(whole.steps, time, self._typed, self._files, self._upload, attempt, room)
        try:
            results = source.frame(whole.columns, writer, WRITTEN).collect()
        except Exception:
            # A failed job returns no names.
            self._folder.delete_matching("*=*/" * self._levels + f"part-*-{attempt}*")
            raise
        tasks: list[Written] = [pickle.loads(row[0]) for row in results]
        files = [file for task in tasks for file in task.files]
        try:
            self._complete(tasks, writer, whole, files)
        except Exception:
            for file in files:
                self._folder.delete(file.name)
            raise
        reach("arrow.before-commit")
        # A commit that raises may still have reached the log, so its files must stay.
        commit({file.name: file for file in files})
        reach("arrow.committed")
        return sum(task.records for task in tasks)

    def _begin(self, query_id: str, batch_id: int) -> Commit | None:
        if isinstance(self._log, DeltaAppends):
            return self._log.begin(Delivery(query_id, batch_id, ()))
        return partial(self._log.add, batch_id) if batch_id > self._log.last() else None

    def _complete(
        self, tasks: Sequence[Written], writer: FileWriter, whole: Translation, files: list[DataFile]
    ) -> None:
        """Add to the tasks' `files` those that the driver writes. Raises `NeedsSparkWriter`."""
        for task in tasks:
            if task.failure:
                raise NeedsSparkWriter(task.failure)
            if task.files and not self._folder.exists(task.files[0].name):
                raise NeedsSparkWriter("the driver cannot see a worker's files")
        if undecided := [rows for task in tasks for rows in task.undecided]:
            results = applied(
                self._session,
                frame_of(self._session, pa.Table.from_batches(undecided).combine_chunks()),
                lambda rows: wire.sent(whole.over(rows, writer.time.processing_ms), whole.steps.schema.names),
            )
            writer.write(batches_of(results), files)
        if not files and not self._levels and isinstance(self._log, FileLog):
            with tempfile.TemporaryDirectory() as work:
                files.append(self._files.write_empty(Path(work)))
                self._upload(files[0])
