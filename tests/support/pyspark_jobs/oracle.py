"""Runs a script under Structured Streaming and on our engine, with the same batches, in one JVM.

Spark reads the batches as files with the columns of its Kafka source. Both give their results per batch of input:
first that batch's, then those of the batches without input that follow it. Batches without results are left out.
"""

import json
import random
import runpy
import sys
from collections import Counter
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock, patch

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import functions as F
from pyspark.sql.classic.dataframe import DataFrame
from pyspark.sql.streaming import DataStreamReader

from pipelines.formats.internal import port_key
from pipelines.scripts.catalyst import compile_query
from pipelines.scripts.intercept import ScriptWriter
from pipelines.scripts.query import CompiledQuery, QueryRequest
from pipelines.testing.memory import MemoryQuery, Message
from statestore.columnar.headers import HEADERS

JOBS = Path(__file__).parent / "jobs"
START_MS = 1_767_259_200_000  # 2026-01-01 09:20 UTC
_COLUMNS = pa.schema(
    {
        "key": pa.binary(),
        "value": pa.binary(),
        "topic": pa.string(),
        "partition": pa.int32(),
        "offset": pa.int64(),
        "timestamp": pa.timestamp("ms", "UTC"),
        "timestampType": pa.int32(),
        "headers": HEADERS,
    }
)
_PROVIDER = "spark.sql.streaming.stateStore.providerClass"
_ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
_DDL = (
    "key binary, value binary, topic string, partition int, offset long, timestamp timestamp, timestampType int, "
    "headers array<struct<key: string, value: binary>>"
)


def order(number, minute, topic="orders", **fields):
    """A record. All records of an id go to one partition, so that their order is defined."""
    time_ms = START_MS + int(minute * 60_000)
    value = {"id": number, "ts": datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(), **fields}
    return Message(topic, b"%d" % number, json.dumps(value).encode(), time_ms, number % 2)


def shop_batches(seed=7):
    """Three batches of twelve minutes, with late, repeated, incomplete and malformed records."""
    chance, batches, sent = random.Random(seed), [], []
    for batch in range(3):
        messages = []
        for number in range(batch * 20, batch * 20 + 20):
            topic = "returns" if number % 5 == 0 else "orders"
            behind = chance.choice([0, 0, 0, 0, 3, 9, 16]) + (4 if topic == "returns" else 0)
            fields = {
                "shop": chance.choice(["oslo", "umea", "rome", "oslo", "łódź", None]),
                "user": chance.choice(["ann", "bo", "cy", "", None]),
                "amount": chance.choice([None, *(chance.randrange(10_000) / 100 for _ in range(5))]),
                "weight": chance.choice([0.0, -0.0, "NaN", 1.5, None]),
                "qty": chance.randint(1, 5),
                "tags": chance.choice([[], ["new"], ["new", None, "gift"], None]),
            }
            sent.append((number, batch * 12 + chance.randrange(24) / 2 - behind, topic, fields))
            messages.append(order(*sent[-1][:3], **fields))
        for number, minute, topic, fields in chance.sample(sent, 8):
            messages.append(order(number, chance.choice([minute, batch * 12 + 10]), topic, **fields))
        headers = (("trace", b"%d" % batch), ("trace", None))
        messages += [Message("orders", None, value, START_MS, 1, headers) for value in (b"{\xff", None)]
        batches.append(messages)
    return batches


def crowded_batches(seed=7):
    """`shop_batches` with more returns, equal times, rows without a time, and a last batch that closes every window."""
    chance, batches = random.Random(seed), shop_batches(seed)
    for batch, messages in enumerate(batches):
        for number in range(1_000 + batch * 30, 1_030 + batch * 30):
            minute = batch * 12 + chance.randrange(12) - chance.choice([0, 0, 0, 2, 5, 14])
            fields = {
                "shop": chance.choice(["oslo", "umea", "", None]),
                "user": chance.choice(["ann", "bo", None]),
                "qty": chance.choice([1, 2, 4, None]),
                **({"ts": None} if number % 10 == 0 else {}),
            }
            messages.append(order(number, minute, chance.choice(["orders", "returns", "returns"]), **fields))
    return [*batches, [order(2_000, 90, topic, shop="oslo", user="ann", qty=2) for topic in ("orders", "returns")]]


def kafka_orders(spark, raw=False, **options):
    """A stream of what `order` makes."""
    reader = spark.readStream.format("kafka").option("kafka.bootstrap.servers", "localhost:9092")
    records = reader.options(**{"subscribe": "orders", **options}).load()
    return records if raw else records.selectExpr("inline(array(from_json(string(value), 'id long, ts timestamp')))")


def started(script):
    """The frame and the writer of the script's one query."""
    found = []

    def start(frame, writer, _native):
        found.append((frame, writer))
        return Mock()

    writes = property(lambda frame: ScriptWriter(frame, start))
    with patch.object(DataFrame, "writeStream", writes), patch.object(sys, "path", [str(JOBS), *sys.path]):
        runpy.run_path(str(script), run_name="__main__")
    sys.modules.pop("shop", None)
    (query,) = found
    return query


def compiled(frame, writer, **fields):
    fields = {"tasks": 2, "partitions": lambda _: 2, "is_service_kafka": lambda _: True, **fields}
    query = compile_query(
        QueryRequest("p", fields.pop("name", "q"), frame, writer, "code", **fields), stateless_too=True
    )
    assert isinstance(query, CompiledQuery), query
    return query


def results(query, messages):
    """A batch's output as comparable rows."""
    if query.delivered is None:
        return [_text((m.topic, m.key, m.value, m.partition, list(m.headers))) for m in messages]
    assert all(message.key == port_key(0) for message in messages)
    return [row for message in messages for row in _rows(pa.ipc.open_stream(message.value).read_all())]


def on_our_engine(spark, script, batches, parts=1):
    """Each batch of input is one trigger, which is split into `parts` batches."""
    with _restored(spark):
        query = compiled(*started(script))
    memory = MemoryQuery(query.stages, lambda: spark)
    splits = (
        [some[len(some) * at // parts : len(some) * (at + 1) // parts] for at in range(parts)] for some in batches
    )
    outputs = ([memory.trigger(each), *memory.drain()] for each in splits)
    return [[rows for output in some if (rows := results(query, output.messages))] for some in outputs]


def on_spark(spark, script, batches, folder, conf=None, after=lambda _number: None):
    """Its results, and whether their order is defined. `after` is called when Spark has finished a batch of input."""
    source, found, offsets = folder / "source", [], Counter()
    source.mkdir(parents=True)

    def collect(frame, _number):
        rows = _records(frame, writer) if writer.format == "kafka" else _rows(_as_arrow(frame))
        found[-1] += [rows] if rows else []

    with _restored(spark) as restoring, _reading_files(spark, source):
        spark.conf.set(_PROVIDER, _ROCKSDB if "transformWithState" in script.read_text() else spark.conf.get(_PROVIDER))
        for name, value in (conf or {}).items():
            before = spark.conf.get(name, None)
            restoring.callback(*((spark.conf.unset, name) if before is None else (spark.conf.set, name, before)))
            spark.conf.set(name, value)
        frame, writer = started(script)
        sink = frame.writeStream.outputMode(writer.output_mode).foreachBatch(collect)
        query = sink.option("checkpointLocation", str(folder / "checkpoint")).start()
    try:
        for number, messages in enumerate(batches):
            found.append([])
            pq.write_table(_table(messages, offsets), folder / "next")
            (folder / "next").rename(source / f"{number}.parquet")
            query.processAllAvailable()
            after(number)
    finally:
        query.stop()
    return found, "Sort [" in frame._jdf.queryExecution().analyzed().toString()


def _restored(spark):
    stack = ExitStack()
    for name in (
        "spark.sql.shuffle.partitions",
        "spark.sql.session.timeZone",
        "spark.sql.streaming.noDataMicroBatches.enabled",
        _PROVIDER,
    ):
        stack.callback(spark.conf.set, name, spark.conf.get(name))
    spark.conf.set("spark.sql.shuffle.partitions", "1")
    return stack


def _reading_files(spark, source):
    # One source for all topics, so that no batch of Spark's has only some of them.
    files = DataStreamReader(spark).schema(_DDL).parquet(str(source))
    options = {}

    def remember(reader, **given):
        options.clear()
        options.update(given)
        return reader

    def load(_reader):
        topics = [topic.strip() for topic in options["subscribe"].split(",")]
        return files.where(F.col("topic").isin(topics)).drop(*([] if "includeHeaders" in options else ["headers"]))

    return patch.multiple(DataStreamReader, options=remember, load=load)


def _table(messages, offsets):
    rows = []
    for each in messages:
        place = (each.topic, each.partition)
        fields = (each.key, each.value, *place, offsets[place], each.time_ms, 0, list(each.headers) or None)
        rows.append(dict(zip(_COLUMNS.names, fields, strict=True)))
        offsets[place] += 1
    return pa.Table.from_pylist(rows, _COLUMNS)


def _as_arrow(frame):
    return frame.toDF(*(f"c{at}" for at in range(len(frame.columns)))).toArrow()


def _records(frame, writer):
    binary = {name: F.col(name).cast("binary") for name in ("key", "value") if name in frame.columns}
    return [
        _text(
            (
                writer.options.get("topic", row.get("topic")),
                row.get("key"),
                row["value"],
                row.get("partition"),
                [(header["key"], header["value"]) for header in row.get("headers") or ()],
            )
        )
        for row in frame.withColumns(binary).toArrow().to_pylist()
    ]


def _rows(table):
    return [_text(row) for row in zip(*(column.to_pylist() for column in table.columns), strict=True)]


def _text(row):
    """As text, NaN equals itself and the two zeros differ."""
    return json.dumps(row, default=lambda value: value.timestamp() if isinstance(value, datetime) else repr(value))
