"""A query without state gives Spark's rows, partitions, reports and errors, whatever share of a batch Arrow has."""

import json
import os
import shutil
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pyarrow.parquet as pq
import pytest
from confluent_kafka import Producer
from pyspark import SparkContext
from pyspark.errors import PythonException, StreamingQueryException
from pyspark.sql import functions as F
from structlog.testing import capture_logs

from pipelines.script_runtime.arrow_batches import files
from pipelines.script_runtime.arrow_batches.failures import MARKER
from pipelines.script_runtime.arrow_batches.query import ArrowBatches, Thresholds
from pipelines.script_runtime.arrow_batches.workers import HandOver
from pipelines.spark_compat import LINE
from statestore.kafka.admin import Admin
from tests.support.delivery.lake import data_files
from tests.support.script_driver import ScriptPipeline
from tests.support.waiting import await_

ORDER = "n long, shop string, amount decimal(9, 2), at timestamp, tags array<string>, to struct<zip: string>"
# Arrow leaves these to Spark.
ODD = [
    b"{broken",
    b'{"n": "text", "shop": "s1"}',
    b"{'n': -1, 'shop': 's2'}",
    b'{"n": -2, "to": {"zip": "\xff"}}',
    None,
]
READS, SPARK_READS = "Kafka in Arrow", "MapInArrow"
OMITS_NULLS = "spark.sql.jsonGenerator.ignoreNullFields"
full = pytest.mark.full


class Job(ScriptPipeline):
    """Orders in three partitions, of which the last stays empty."""

    def __init__(self, settings, name, session, folder):
        super().__init__(settings, name)
        self.session, self.folder, self.sent, self.events = session, folder, 0, []
        self.admin = Admin(settings.kafka_config())
        self.admin.add_partitions(name, 3)

    def send_orders(self, count, odd=()):
        values = []
        for n in range(self.sent, self.sent + count):
            order = {"n": n, "shop": f"s{n % 3}", "amount": n / 4, "at": f"2024-02-29T23:59:{n % 60:02}Z"}
            values.append(json.dumps({**order, "tags": ["a", "é"][: n % 3], "to": {"zip": str(n)} if n else None}))
        values[1:1] = odd
        producer = Producer({"bootstrap.servers": self.settings.bootstrap_servers})
        for at, value in enumerate(values):
            producer.produce(self.name, value, str(at), at % 2, headers=[("kind", b"order"), ("x", None)][: at % 3])
        assert 0 == producer.flush(30)
        self.sent += count

    def records(self, **options):
        given = {"kafka.bootstrap.servers": self.settings.bootstrap_servers, "startingOffsets": "earliest"}
        given |= {} if "subscribePattern" in options else {"subscribe": self.name}
        return self.session.readStream.format("kafka").load(**given | options)

    def on_spark(self, build, side="spark", table=None, **source):
        """Run the writer that `build` makes of the records to their end."""
        writer = build(self.records(**source)).option("checkpointLocation", str(self.folder / f"{side}-checkpoint"))
        writer.trigger(availableNow=True)
        query = writer.toTable(table) if table else writer.start(str(self.folder / side))
        assert query.awaitTermination(180)
        return query

    def here(self, build, side="here", table=None, **source):
        with self.driver(), capture_logs() as self.events:
            query = self.on_spark(build, side, table, **source)
        assert [] == [each for each in self.events if "could not" in each["event"]]
        return query

    @property
    def steps(self):
        return self.registry.pipeline(self.name).script["queries"][-1]["steps"]

    def stored(self, side="here", kind="parquet"):
        return Counter(texts(self.session.read.format(kind).load(str(self.folder / side))))

    def writers(self, side="here"):
        return {
            "Arrow" if "arrow" in pq.read_metadata(f).created_by else "Spark" for f in data_files(self.folder / side)
        }


@pytest.fixture
def job(settings, unique, session, tmp_path, monkeypatch):
    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds(0, 0, 0))
    with closing(Job(settings, unique, session, tmp_path)) as made:
        yield made


def order(**options):
    return F.from_json(F.col("value").cast("string"), ORDER, options).alias("o")


def parsed(records, *more):
    return records.select(order(), *more).select("o.*", *more)


def to_parquet(records):
    return parsed(records).writeStream.format("parquet")


def texts(frame):
    return [text for (text,) in frame.select(F.to_json(F.struct("*"))).collect()]


def last_plan(query):
    return query._jsq.streamingQuery().lastExecution().executedPlan().toString()


def reports(query):
    found = [json.loads(each.json()) for each in query._jsq.recentProgress()]
    return [
        (each["numInputRows"], each.get("observedMetrics"), each.get("eventTime"), each["sink"]["description"][:9])
        for each in found
    ]


def shops(records):
    return records.sparkSession.range(2).selectExpr("concat('s', id) AS shop", "id")


def in_envelope(records):
    text = F.concat(F.lit('{"payload": {"op": "c", "after": '), F.col("value").cast("string"), F.lit("}}"))
    return records.select(F.from_json(F.get_json_object(text, "$.payload.after"), ORDER).alias("o")).select("o.*")


SHAPES = {
    "filter": lambda r: parsed(r, "key", "timestamp", "offset").where("shop <> 's0'").withColumn("up", F.upper("shop")),
    "partition id": lambda r: parsed(r).select("*", F.spark_partition_id()),
    "headers": lambda r: r.select(order(), F.filter("headers", lambda each: each.key == "kind").alias("kinds")),
    "observe": lambda r: (
        parsed(r.observe("raw", F.count("*"))).withWatermark("at", "1 second").observe("o", F.sum("n"))
    ),
    "static join": lambda r: parsed(r).join(shops(r), "shop"),
    "udf": lambda r: parsed(r).withColumn("twice", F.udf(lambda shop: f"{shop}{shop}")("shop")),
    "filter in Spark": lambda r: parsed(r).where("soundex(shop) = 'S000' AND n > 2"),
    "explode": lambda r: parsed(r).select("n", F.explode_outer("tags")),
    "coalesce": lambda r: parsed(r).coalesce(1),
    "repartition": lambda r: parsed(r).repartition(2, "shop"),
    "envelope": in_envelope,
}


@pytest.mark.parametrize(
    ("shape", "source", "scan"),
    [
        *(pytest.param(name, {}, READS, marks=full if at > 1 else (), id=name) for at, name in enumerate(SHAPES)),
        pytest.param("headers", {"kafka.isolation.level": "read_uncommitted"}, SPARK_READS, id="Spark reads"),
        pytest.param("partition id", {"minPartitions": 5}, READS, marks=full, id="minPartitions"),
    ],
)
def test_a_function_gets_sparks_rows_in_sparks_order_and_partitions(job, monkeypatch, shape, source, scan):
    def run(where):
        seen = []

        def save(batch, batch_id):
            seen.append((batch_id, batch.schema, texts(batch.withColumn("task", F.spark_partition_id()))))

        options = {"includeHeaders": True, "maxOffsetsPerTrigger": 14, **source}
        query = where(lambda records: SHAPES[shape](records).writeStream.foreachBatch(save), **options)
        return seen, query

    translations, translate = [], ArrowBatches._translate
    monkeypatch.setattr(ArrowBatches, "_translate", lambda *given: translations.append(1) or translate(*given))
    job.send_orders(19, ODD)
    (expected, stock), (actual, ours) = run(job.on_spark), run(job.here)
    assert expected == actual and all(rows for _, _, rows in expected)
    assert reports(stock) == reports(ours)
    assert scan in last_plan(ours) and "in Arrow" in job.steps
    assert (2, 1) == (len(actual), len(translations))


@pytest.mark.full
def test_a_sink_without_add_batch_gets_the_rows_of_a_topic_pattern(job):
    def rows_on(where, name):
        query = where(
            lambda r: parsed(r).writeStream.format("memory").queryName(name), subscribePattern=f"{job.name}x?"
        )
        return texts(job.session.table(name)), reports(query), READS in last_plan(query)

    job.send_orders(9, ODD)
    *expected, _ = rows_on(job.on_spark, "of_spark")
    assert (*expected, True) == rows_on(job.here, "of_arrow")


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("kind", "shape", "options", "source", "writer"),
    [
        ("parquet", "filter", {"partitionBy": "shop"}, {}, "Arrow"),
        ("delta", "filter", {"partitionBy": "shop"}, {}, "Arrow" if LINE < (4, 3) else "Spark"),
        ("parquet", "explode", {}, {"kafka.isolation.level": "read_uncommitted"}, "Arrow"),
        pytest.param("parquet", "filter", {"maxRecordsPerFile": 5}, {}, "Spark", marks=full),
        pytest.param("parquet", "observe", {}, {}, "Spark", marks=full),
        pytest.param("delta", "filter", {"delta.appendOnly": True}, {}, "Spark", marks=full),
        pytest.param("json", "filter", {}, {}, "", marks=full),
    ],
)
def test_files_have_sparks_rows_and_reports(job, kind, shape, options, source, writer):
    def build(records):
        given = dict(options)
        stream = SHAPES[shape](records).writeStream.format(kind)
        return (stream.partitionBy(given.pop("partitionBy")) if "partitionBy" in given else stream).options(**given)

    job.send_orders(19, ODD)
    stock, ours = (where(build, maxOffsetsPerTrigger=14, **source) for where in (job.on_spark, job.here))
    assert job.stored("spark", kind) == job.stored("here", kind) != Counter()
    assert reports(stock) == reports(ours)
    assert {writer} - {""} == job.writers()
    assert (SPARK_READS if source else READS) in last_plan(ours)


@full
@pytest.mark.full
def test_a_delta_table_by_name_that_has_its_own_partitions(job):
    job.session.sql(f"CREATE TABLE {job.name} (n long, shop string) USING delta PARTITIONED BY (shop)")
    job.send_orders(6)
    query = job.here(lambda records: parsed(records).select("n", "shop").writeStream.format("delta"), table=job.name)
    assert list(range(6)) == sorted(row.n for row in job.session.table(job.name).collect())
    assert READS in last_plan(query) and job.steps.startswith("all in Arrow; Spark writes its files")


@pytest.mark.prerelease
@pytest.mark.parametrize("more", [(), ("uuid() AS id",)], ids=["Arrow writes", "Spark writes"])
def test_the_current_time_is_the_batchs_also_in_a_replay(job, more):
    def build(records):
        now = F.unix_millis(F.current_timestamp()).alias("ms")
        return records.select(order(), now, *map(F.expr, more)).writeStream.format("parquet")

    def fail(*_):
        raise ValueError("not yet")

    job.send_orders(3, ODD)
    with pytest.raises(StreamingQueryException, match="not yet"):
        job.on_spark(lambda records: records.writeStream.foreachBatch(fail), "here")
    job.send_orders(2)
    assert READS in last_plan(job.here(build))
    entries = [(job.folder / "here-checkpoint" / "offsets" / name).read_text().splitlines() for name in "01"]
    first, second = (json.loads(each[1])["batchTimestampMs"] for each in entries)
    rows = [json.loads(text) for text in job.stored().elements()]
    assert {first: 8, second: 2} == Counter(row["ms"] for row in rows)
    assert (10 if more else 1) == len({row.get("id") for row in rows})
    assert {"Spark", "Spark" if more else "Arrow"} == job.writers()
    assert "an earlier attempt did not finish" in [each.get("because") for each in job.events]


@pytest.mark.prerelease
def test_a_failing_row_gives_sparks_error_and_a_filter_repairs_it(job):
    def strict(records):
        return records.select(order(mode="FAILFAST")).writeStream.format("parquet")

    job.send_orders(2, [b"{broken"])
    with pytest.raises(StreamingQueryException, match="MALFORMED_RECORD_IN_PARSING"):
        job.here(strict)
    assert [] == [each for each in data_files(job.folder / "here") if b"cpp-arrow" in each.read_bytes()]
    assert not (job.folder / "here-checkpoint" / MARKER).exists()
    job.here(lambda records: strict(records.where("string(value) <> '{broken'")))
    assert 2 == job.stored().total()


@pytest.mark.full
def test_spark_writes_a_batch_in_which_many_records_need_it(job, monkeypatch):
    monkeypatch.setattr(files, "_UNDECIDED_BYTES_MAX", 2)
    job.send_orders(9, [b"{broken"])
    job.here(to_parquet)
    assert (10, {"Spark"}) == (job.stored().total(), job.writers())
    assert "many records need Spark" in [each.get("because") for each in job.events]


def worker_fault(kind):
    def fail(*_):
        if kind == "crash":
            os._exit(1)
        raise OSError("no reply")

    return fail


def break_reader(monkeypatch, fail):
    monkeypatch.setattr("pipelines.script_runtime.arrow_batches.source.RangeReader", lambda *_: partial(map, fail))


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("fault", "after"), [("error", "file"), ("crash", "file"), pytest.param("crash", "manifest", marks=full)]
)
def test_a_failed_job_leaves_no_file_for_readers_that_list_the_folder(job, monkeypatch, fault, after):
    def failing(session, path, uploader_of=files.uploader_of):
        def upload(file, real=uploader_of(session, path)):  # noqa: B008
            real(file)
            if after == ("file" if file.name.endswith(".parquet") else "manifest"):
                fail()

        return upload

    fail = worker_fault(fault)
    monkeypatch.setattr(files, "uploader_of", failing)
    job.send_orders(1)
    with job.driver(), capture_logs() as events:
        job.on_spark(lambda records: to_parquet(records).partitionBy("shop"), "a[b]")
    assert ({"Spark"}, 1) == (job.writers("a[b]"), len(data_files(job.folder / "a[b]")))
    assert [] == list(job.folder.rglob("uploads-*"))
    assert [fault == "error"] == ["no reply" in each["error"] for each in events if "could not" in each["event"]]


def test_the_warning_of_a_failed_write_names_the_java_exception(job, monkeypatch):
    def fail(*_):
        SparkContext._jvm.java.nio.file.Files.size(SparkContext._jvm.java.io.File("/no/such/file").toPath())

    monkeypatch.setattr(files.BatchFiles, "write", fail)
    job.send_orders(4)
    with job.driver(), capture_logs() as events:
        job.on_spark(lambda records: records.select("offset").writeStream, "here")
    warned = [each["error"] for each in events if "could not" in each["event"]]
    assert (["java.nio.file.NoSuchFileException: /no/such/file"], 4) == (warned, job.stored().total())


@full
def test_a_write_that_keeps_failing_is_tried_ever_more_rarely(job, monkeypatch):
    def fail(_files, batch_id, *_):
        tried.append(batch_id)
        raise OSError("unknown certificate")

    tried = []
    monkeypatch.setattr("pipelines.script_runtime.arrow_batches.query.FALLBACK_BATCHES", 1)
    monkeypatch.setattr(files.BatchFiles, "write", fail)
    job.send_orders(10)
    with job.driver():
        job.on_spark(lambda records: records.select("offset").writeStream, "here", maxOffsetsPerTrigger=2)
    assert ([0, 1, 3], 10) == (tried, job.stored().total())


@pytest.mark.prerelease
@pytest.mark.parametrize("fault", ["crash", pytest.param("error", marks=full)])
def test_spark_takes_over_after_a_failure_of_our_workers(job, monkeypatch, fault):
    def run():
        return job.here(to_parquet, maxOffsetsPerTrigger=2)

    job.send_orders(4)
    with monkeypatch.context() as broken:
        break_reader(broken, worker_fault(fault))
        with pytest.raises(StreamingQueryException):
            run()
        assert 2 == len(reports(run()))
    assert 4 == job.stored().total()
    os.utime(job.folder / "here-checkpoint" / MARKER, (0, 0))
    job.send_orders(2)
    assert READS in last_plan(run())
    assert 6 == job.stored().total()
    assert [] == list(job.folder.rglob("uploads-*"))


@full
@pytest.mark.full
def test_spark_takes_over_a_query_without_a_checkpoint(job, monkeypatch):
    def run():
        with job.driver():
            writer = parsed(job.records()).writeStream.format("memory").queryName(job.name)
            assert writer.trigger(availableNow=True).start().awaitTermination(180)

    break_reader(monkeypatch, worker_fault("error"))
    job.send_orders(2)
    with pytest.raises(StreamingQueryException, match="no reply"):
        run()
    run()
    assert 2 == job.session.table(job.name).count()


@pytest.mark.parametrize("fault", ["error", pytest.param("crash", marks=full)])
def test_a_function_that_ignores_errors_loses_no_batch_to_our_workers(job, monkeypatch, fault):
    def save(batch, _batch_id):
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: seen.extend(row.n for row in batch.collect()))

    def run():
        job.here(lambda records: parsed(records).writeStream.foreachBatch(save), maxOffsetsPerTrigger=2)

    seen = []
    break_reader(monkeypatch, worker_fault(fault))
    job.send_orders(4)
    with pytest.raises(StreamingQueryException, match=r"Spark will compute this batch.*(no reply|worker exited)"):
        run()
    run()
    assert [0, 1, 2, 3] == sorted(seen)


def test_that_also_holds_in_the_last_batch_before_a_stop(job, monkeypatch):
    def save(batch, _batch_id):
        await_("the stop", lambda: started and not started[0]._jsq.isActive(), 60)
        with ThreadPoolExecutor() as pool:
            pool.submit(batch.collect)

    started, checkpoint = [], job.folder / "checkpoint"
    break_reader(monkeypatch, worker_fault("error"))
    job.send_orders(4)
    with job.driver():
        started.append(parsed(job.records()).writeStream.foreachBatch(save).start(checkpointLocation=str(checkpoint)))
        await_("the batch", (checkpoint / "offsets" / "0").exists, 60)
        started[0].request_stop()
        with pytest.raises(StreamingQueryException, match="Spark will compute this batch"):
            started[0].awaitTermination()
    assert not (checkpoint / "commits" / "0").exists()


def test_a_function_may_catch_its_own_errors(job):
    def save(batch, _batch_id):
        with pytest.raises(PythonException, match="ZeroDivisionError"):
            batch.select(F.udf(lambda n: 1 // n)("n")).collect()

    job.send_orders(1)
    assert READS in last_plan(job.here(lambda records: parsed(records).writeStream.foreachBatch(save)))


def as_json(records):
    return records.selectExpr("to_json(from_json(string(value), 'id long, email string')) AS text")


@pytest.mark.prerelease
def test_each_action_follows_the_settings_that_its_function_has_changed(job):
    def run(where):
        def save(batch, _batch_id):
            seen.append(batch.first().text)
            batch.sparkSession.conf.set(OMITS_NULLS, "false")
            seen.append(batch.first().text)

        seen = []
        where(lambda records: as_json(records).writeStream.foreachBatch(save), maxOffsetsPerTrigger=1)
        return seen

    # A batch takes one record from each of up to three partitions.
    job.send(*['{"id": 1, "email": null}'] * 4)
    expected = run(job.on_spark)
    assert ['{"id":1}', *['{"id":1,"email":null}'] * 3] == expected[:4]
    assert expected == run(job.here)
    assert "using Arrow in large batches" in [each["event"] for each in job.events]
    assert f"{OMITS_NULLS} has changed since the query started" in [each.get("because") for each in job.events]


def test_arrow_decides_the_rows_under_a_setting_from_before_the_start(job, monkeypatch):
    def counting(*arguments):
        def step(records, real=HandOver(*arguments)):  # noqa: B008
            for rows in real(records):
                decided.add(len(rows.columns[-1].drop_null()))
                yield rows

        return step

    def save(batch, _batch_id):
        seen.extend(row.text for row in batch.collect())

    seen, decided = [], job.session.sparkContext.accumulator(0)
    monkeypatch.setattr("pipelines.script_runtime.arrow_batches.query.HandOver", counting)
    job.send('{"id": 1, "email": null}')
    job.session.conf.set(OMITS_NULLS, "false")
    try:
        job.here(lambda records: as_json(records).writeStream.foreachBatch(save))
    finally:
        job.session.conf.unset(OMITS_NULLS)
    assert (['{"id":1,"email":null}'], 1) == (seen, decided.value)


@full
@pytest.mark.full
def test_a_backlog_follows_a_setting_of_its_function(job, monkeypatch):
    def save(batch, _batch_id):
        batch.sparkSession.conf.set(OMITS_NULLS, "false")
        seen.extend(map(tuple, batch.groupBy("text").count().collect()))

    seen = []
    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds())
    for _ in range(8):
        job.send(*['{"id": 1, "email": null}'] * 50_000)
    assert READS in last_plan(job.here(lambda records: as_json(records).writeStream.foreachBatch(save)))
    assert [('{"id":1,"email":null}', 400_000)] == seen


@pytest.mark.prerelease
def test_spark_decides_about_deleted_records(job):
    job.send_orders(2)
    job.here(to_parquet)
    job.send_orders(6)
    job.admin.trim(job.name, 0, before=3)
    with pytest.raises(StreamingQueryException, match="failOnDataLoss"):
        job.here(to_parquet)
    job.here(to_parquet, failOnDataLoss=False)
    assert [0, 1, 3, 5, 6, 7] == sorted(json.loads(text)["n"] for text in job.stored().elements())


@pytest.mark.parametrize("accepts_loss", [True, pytest.param(False, marks=full)])
def test_records_that_are_deleted_during_a_batch(job, accepts_loss):
    seen = []

    def save(batch, _batch_id):
        job.admin.trim(job.name, 0, before=2)
        assert not batch.isEmpty()
        seen.extend(row.n for row in batch.collect())

    def run():
        return job.here(lambda records: parsed(records).writeStream.foreachBatch(save), failOnDataLoss=not accepts_loss)

    job.send_orders(6)
    if accepts_loss:
        assert READS in last_plan(run()) and [1, 3, 4, 5] == sorted(seen)
    else:
        with pytest.raises(StreamingQueryException, match="records were deleted"):
            run()


@pytest.mark.full
def test_a_deleted_checkpoint_and_output_start_afresh(job):
    job.send_orders(20)
    job.here(to_parquet)
    for name in ("here", "here-checkpoint"):
        shutil.rmtree(job.folder / name)
    job.send_orders(5)
    job.here(to_parquet)
    assert (25, {"Arrow"}) == (job.stored().total(), job.writers())


def test_a_batch_without_results_leaves_a_schema(job):
    job.send_orders(2)
    job.here(lambda records: parsed(records).where("n < 0").writeStream.format("parquet"))
    assert (0, {"Arrow"}) == (job.stored().total(), job.writers())


def test_small_batches_are_left_to_spark_and_no_topic_is_created(job, monkeypatch):
    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds())
    job.send_orders(20)
    assert "Arrow" not in last_plan(job.here(to_parquet))
    assert (20, {"Spark"}, "all in Arrow") == (job.stored().total(), job.writers(), job.steps)
    assert [] == [each for each in job.admin.topics() if each.startswith(f"{job.name}-query")]


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("shape", "options", "writers"),
    [
        ("filter", {}, {"Spark", "Arrow"} if LINE < (4, 3) else {"Spark"}),
        pytest.param("observe", {}, {"Spark"}, marks=full),
        pytest.param("filter", {"delta.appendOnly": True}, {"Spark"}, marks=full),
    ],
)
def test_small_batches_use_arrow_only_if_it_commits_them_to_delta(job, monkeypatch, shape, options, writers):
    def build(records):
        return SHAPES[shape](records).writeStream.format("delta").options(**options)

    # The second of three batches reaches the start.
    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds(start=2 * Thresholds().delta_commit))
    job.send_orders(13, ODD)
    stock, ours = (where(build, maxOffsetsPerTrigger=6) for where in (job.on_spark, job.here))
    assert job.stored("spark", "delta") == job.stored("here", "delta") != Counter()
    assert reports(stock) == reports(ours) and len(reports(ours)) >= 3
    assert writers == job.writers()
    assert "Arrow" not in last_plan(ours)


@full
def test_small_batches_to_delta_are_left_to_spark_if_they_wait_for_a_trigger(job, monkeypatch):
    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds(start=0))
    job.send_orders(6)
    with job.driver():
        writer = parsed(job.records()).writeStream.format("delta").trigger(processingTime="1 second")
        query = writer.start(str(job.folder / "here"), checkpointLocation=str(job.folder / "checkpoint"))
        query.processAllAvailable()
        query.stop()
    assert (6, {"Spark"}) == (job.stored(kind="delta").total(), job.writers())


@pytest.mark.parametrize("step", [(ArrowBatches, "_translate"), (files.BatchFiles, "write")], ids=["plan", "write"])
@pytest.mark.full
def test_a_stop_does_not_hand_the_batch_to_spark(job, monkeypatch, step):
    def wait_in_the_jvm(*_):
        entered.set()
        job.session._jvm.Thread.sleep(120_000)

    entered = threading.Event()
    monkeypatch.setattr(*step, wait_in_the_jvm)
    job.send_orders(2)
    with job.driver():
        query = to_parquet(job.records()).start(str(job.folder / "here"))
        assert entered.wait(120)
        query.stop()
    assert (None, set()) == (query.exception(), job.writers())
