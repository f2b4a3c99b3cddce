"""The Parquet or Delta sink that writes its files from Arrow. For each batch:

    1 begin      skip the batch if the log holds it
    2 write      threads read the rows and write local files
    3 upload     the files get their place in the sink's folder, under names that no other attempt has
    4 commit     one entry in the log lists them

As with Spark's writer, a crash before step 4 can leave files that the log never lists. The log is the only record of
what was written, so Spark's writer can take any batch instead.
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import pyarrow as pa
import structlog
from pyspark.sql import SparkSession
from pyspark.sql.types import StructType

from pipelines.delivery.base import Delivery, Sink, SinkFailed, secret_values, sink_failed
from pipelines.delivery.hadoop import Folder
from pipelines.delivery.lake.logs import DeltaAppends, FileAppends
from pipelines.delivery.lake.parquet import DataFile, NeedsSparkWriter, ParquetFiles
from pipelines.delivery.lake.support import DELTA, codec_of, uses_int96
from pipelines.delivery.rows import result_rows
from pipelines.delivery.writer import Writer
from pipelines.sources.parts import SourcePart
from pipelines.spark.arrow_frames import arrow_schema
from statestore.failpoints import reach

log = structlog.get_logger()
# Each thread holds a buffer of rows.
_THREADS_MAX = 8
_Result = TypeVar("_Result")


class LakeSink:
    """Delivers to a sink for which `why_spark_writes` finds no reason. `stock` is the same sink with Spark's writer."""

    def __init__(self, session: SparkSession, schema: StructType, writer: Writer, owner: str, stock: Sink) -> None:
        self._java: Any = session._jvm
        self._writer = writer
        self._owner = owner
        self._stock = stock
        self._arrow = arrow_schema(schema)
        self._folder = Folder(session, writer.options["path"])
        self._is_delta = writer.format.lower() == DELTA
        self._files = ParquetFiles(
            schema,
            writer.partition_by,
            codec=codec_of(session, writer),
            int96=uses_int96(session, schema),
            version=session.version,
            for_delta=self._is_delta,
        )
        self._appends = DeltaAppends(session, schema, writer) if self._is_delta else FileAppends(session, writer, owner)
        self._tasks = min(session.sparkContext.defaultParallelism, _THREADS_MAX)
        self._threads = ThreadPoolExecutor(self._tasks, thread_name_prefix="lake")
        self._cancelled = threading.Event()
        self._logged: set[str] = set()

    def open(self) -> None:
        pass

    def write(self, delivery: Delivery) -> int:
        self._cancelled.clear()
        try:
            return self._write(delivery)
        except NeedsSparkWriter as error:
            reason = str(error)
        except Exception as error:
            raise sink_failed(error, delivery, secret_values(self._writer.options)) from error
        if reason not in self._logged:
            self._logged.add(reason)
            log.info("using Spark's writer", query=self._owner, batch=delivery.batch_id, because=reason)
        return self._stock.write(delivery)

    def cancel(self) -> None:
        self._cancelled.set()
        self._stock.cancel()

    def close(self) -> None:
        self._threads.shutdown(wait=False)
        self._stock.close()

    def _write(self, delivery: Delivery) -> int:
        if (commit := self._appends.begin(delivery)) is None:
            return 0
        with tempfile.TemporaryDirectory(
            prefix="delivery-", dir=self._java.System.getProperty("java.io.tmpdir")
        ) as work:
            files = self._local_files(delivery, Path(work))
            reach("lake.written")
            named = {self._name(each): each for each in files}
            self._in_threads([partial(self._upload, each, name) for name, each in named.items()])
        reach("lake.before-commit")
        commit(named)
        return sum(each.rows for each in files)

    def _local_files(self, delivery: Delivery, work: Path) -> list[DataFile]:
        parts = sorted((each for each in delivery.parts if each.size), key=lambda each: each.partition)
        shares = [self._rows(parts[task :: self._tasks]) for task in range(min(self._tasks, len(parts)))]
        written = self._in_threads([partial(self._files.write, rows, work, task) for task, rows in enumerate(shares)])
        if any(written) or self._is_delta or self._writer.partition_by:
            return [each for files in written for each in files]
        return [self._files.write_empty(work)]

    def _rows(self, parts: Sequence[SourcePart]) -> Iterator[pa.RecordBatch]:
        for part in parts:
            for rows in result_rows(part, self._arrow):
                self._require_wanted()
                yield rows

    def _name(self, file: DataFile) -> str:
        escaped = self._java.org.apache.spark.sql.catalyst.catalog.ExternalCatalogUtils.getPartitionPathString
        return "/".join([*(escaped(name, value) for name, value in file.partition.items()), file.path.name])

    def _upload(self, file: DataFile, name: str) -> None:
        self._require_wanted()
        self._folder.upload(file.path, name)
        reach("lake.in-upload")

    def _require_wanted(self) -> None:
        if self._cancelled.is_set():
            raise SinkFailed("the write was cancelled")

    def _in_threads(self, calls: Sequence[Callable[[], _Result]]) -> list[_Result]:
        """Run the calls. None is still running when this returns or raises."""
        running = [self._threads.submit(call) for call in calls]
        wait(running)
        return [each.result() for each in running]
