"""A query's Delta or file sink that tests mark, change and restore. Row n has the time n times ten minutes."""

import json
from contextlib import closing
from dataclasses import replace

import pyarrow as pa
from pyspark.sql.types import LongType, StructType

from pipelines.delivery.sinks import sink_of
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.spark.arrow_frames import arrow_schema
from pipelines.tables.base import TableSpec
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.delta.replace import DeltaReplace
from pipelines.tables.files.replace import FileReplace
from pipelines.tables.marks import mark_sink, restorable_sink
from pipelines.tables.owner import Owner, identity_of
from pipelines.tables.slices import Slice
from pipelines.tables.time_column import TIMESTAMP, TimeColumn
from pipelines.tables.writer import Writer
from tests.support.sinks import delivery, numbers

WEEK_S = 7 * 86_400
COLUMNS = ("n", "timestamp_seconds(n * 600) AS ts", "string(n % 2) AS odd")
SCHEMA = StructType().add("n", LongType()).add("ts", "timestamp").add("odd", "string")
# The rows 6 to 11.
SECOND_HOUR = Slice(range(3600, 7200), TimeColumn("ts", ("ts",), TIMESTAMP), SCHEMA.names)


class EngineSink:
    """Written as a delivery stage does. A file sink's log is compacted every third batch, and purged at once."""

    checkpoint = None
    identity = identity_of("first")

    def __init__(self, session, kind, path, **fields):
        self.session, self.path = session.newSession(), str(path)
        self.session.conf.set("spark.sql.streaming.fileSink.log.compactInterval", "3")
        self.session.conf.set("spark.sql.streaming.fileSink.log.cleanupDelay", "0")
        self.session.conf.set("spark.sql.streaming.minBatchesToRetain", "2")
        self.writer = replace(Writer(kind, {"path": self.path}), **fields)
        self.batches = 0

    def write(self, *batches):
        with closing(sink_of(self.session, SCHEMA, self.writer, owner="p/q")) as sink:
            for batch in batches:
                columns = [batch, [n * 600_000_000 for n in batch], [str(n % 2) for n in batch]]
                sink.write(delivery(self.batches, pa.record_batch(columns, arrow_schema(SCHEMA))))
                self.batches += 1

    def frame(self, *some):
        return self.session.range(0, 100, 1, 1).toDF("n").where(f"n IN ({str(list(some))[1:-1]})").selectExpr(*COLUMNS)

    def backfill(self, *some):
        """Replace the rows 6 to 11."""
        if self.writer.format == "delta":
            sink = DeltaReplace(DeltaLog(self.session, path=self.path), Owner("p/q", [self.identity]), {})
        else:
            append = TableSpec(self.writer.format, {}, None, self.writer.partition_by)
            sink = FileReplace(self.session, self.path, append, keeps_ids=bool(self.checkpoint), retention_s=WEEK_S)
        with jvm.active(self.session):
            sink.replace(self.frame(*some), SECOND_HOUR)

    def mark(self, retention_s=WEEK_S, **more):
        return json.loads(
            json.dumps(mark_sink(self.session, self.writer, self.identity, retention_s=retention_s, **more))
        )

    def _restorable(self):
        return restorable_sink(self.session, self.writer).restorable()

    def check(self, mark):
        return self._restorable().check(mark, "p/q", self.checkpoint).text

    def has_changed(self, mark):
        return self._restorable().has_changed(mark, self.checkpoint)

    def restore(self, mark, rewind_id="one"):
        return self._restorable().restore(mark, "p/q", self.checkpoint, rewind_id)

    def rows(self, path=None, **options):
        reader = self.session.read if self.writer.format == "delta" else self.session.read.schema(SCHEMA)
        return numbers(reader.load(path or self.path, self.writer.format, **options))


class SparkSink(EngineSink):
    """Written by Structured Streaming, whose source and checkpoint are in the folder `work`."""

    def __init__(self, session, kind, path, work, **fields):
        super().__init__(session, kind, path, **fields)
        self.checkpoint, self._source = str(work / "checkpoint"), work / "in"
        self._source.mkdir(parents=True)

    def write(self, *batches):
        stream = self.session.readStream.text(str(self._source)).selectExpr("bigint(value) AS n").selectExpr(*COLUMNS)
        writer = stream.writeStream.format(self.writer.format).partitionBy(*self.writer.partition_by)
        writer.options(**self.writer.options, checkpointLocation=self.checkpoint)
        query = writer.toTable(self.writer.table) if self.writer.table else writer.start()
        self.identity = query.id
        try:
            for batch in batches:
                (self._source / "_new").write_text("".join(f"{n}\n" for n in batch))
                (self._source / "_new").rename(self._source / f"{self.batches}.txt")
                self.batches += 1
                while (query.lastProgress or {}).get("batchId", -1) < self.batches - 1:
                    query.processAllAvailable()
                query.processAllAvailable()
        finally:
            query.stop()


def mark_between_batches(found):
    """Write the rows 1 and 2 to the query's Parquet sink, and return the mark between them."""
    sink = EngineSink(found.session, "parquet", found.planned.writer.options["path"])
    sink.write([1])
    mark = sink.mark()
    sink.write([2])
    return mark


def setting_of(found, name):
    return found.session.conf.get(name)
