"""Restore points and rewinds of queries that run on Spark's own checkpoint."""

import os
import shutil
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch

import pyarrow.parquet as pq
import pytest
from pyspark.errors import StreamingQueryException

from pipelines.admin.rewind_sink import function_objection
from pipelines.metastore.function_calls import Calls
from pipelines.metastore.recomputes import Recomputes
from pipelines.reads.backlog import BacklogReader
from pipelines.script_runtime.queries import spark_points
from pipelines.scripts.compiler.rewind_obstacle import rewind_obstacle
from pipelines.tables.writer import Writer
from statestore import failpoints
from statestore.errors import InvalidInput, Unavailable
from statestore.kafka.admin import Admin
from statestore.snapshots.points import INTERVAL, REPLACEMENT, START, STOP, PointStore
from tests.support.spark_rewinds import QUERY, SparkJob
from tests.support.waiting import await_

BUG = "int(id) * 100"
CRASH = "raise_error('a bad revision')"
SINKS = ["parquet", pytest.param("delta", marks=pytest.mark.full)]


@pytest.fixture
def job_of(settings, unique, session, tmp_path):
    with ExitStack() as stack:

        def make(sink, snapshot_interval_s=0):
            chosen = settings.model_copy(update={"snapshot_interval_s": snapshot_interval_s})
            return stack.enter_context(closing(SparkJob(chosen, unique, session.newSession(), tmp_path, sink)))

        yield make


def refused(job, point, reason):
    with pytest.raises(InvalidInput, match=reason):
        job.check(point)


@pytest.mark.parametrize("sink", SINKS)
def test_a_crashing_revision_is_undone_after_a_purge_and_with_a_kill_at_every_step(job_of, kill_at, sink):
    job = job_of(sink)
    for name, value in {
        "minBatchesToRetain": 1,
        "fileSink.log.compactInterval": 2,
        "fileSink.log.cleanupDelay": 0,
    }.items():
        job.session.conf.set(f"spark.sql.streaming.{name}", value)
    job.send(*"1234")
    job.run()
    job.replace()
    with job.running(f"if(id = '8', {CRASH}, {BUG})") as query:
        for batch, value in enumerate("567", 1):
            job.send(value)
            await_("the batch", (job.checkpoint / f"commits/{batch}").exists)
        await_("the purge", lambda: not (job.checkpoint / "offsets/0").exists(), 30)
        job.send("8")
        with pytest.raises(StreamingQueryException, match="a bad revision"):
            query.awaitTermination()
    expected = [(-1, 0, START), (0, 1, STOP), (3, 2, STOP)]
    assert expected == [(each.batch, each.revision, each.reason) for each in job.points.entries()]
    point = job.points.newest(before_revision=2)
    check = job.check(point)
    assert 4 == check.offsets_again
    assert "maxOffsetsPerTrigger" in check.notes[0]
    assert [1, 2, 3, 4, 500, 600, 700] == job.numbers()

    rename, padded, moved, undone = failpoints.SPARK_REWIND_POINTS
    paddings = [(padded, 0)] * 3 if sink == "parquet" else [(rename, 1)]
    for step, passes in [(rename, 0), *paddings, (rename, 0), (rename, 1), (rename, 1), (moved, 0), (undone, 0)]:
        kill_at(step, lambda: job.rewind(point), passes)
    assert [6, 6] == [job.rewind(point).as_batch for _ in range(2)]

    assert point == job.points.newest()
    assert 4 == BacklogReader(job.settings.kafka_config(), job.registry).backlogs(job.row, {})[QUERY].offsets
    job.replace()
    job.run()
    assert list(range(1, 9)) == job.numbers()
    assert [-1, 0, 7] == [each.batch for each in job.points.entries() if not each.is_undone]
    if sink == "parquet":
        assert list(range(1, 9)) == sorted(pq.read_table(job.output)["n"].to_pylist())


@pytest.mark.full
@pytest.mark.parametrize("sink", ["parquet", "delta"])
def test_a_point_leaves_out_what_spark_writes_meanwhile_and_stock_spark_replays(job_of, kill_at, sink):
    job = job_of(sink, snapshot_interval_s=0.1)
    mark_sink = spark_points.mark_sink

    def overtaken(*arguments, batch, **options):
        if batch == 0:
            job.send("2")
            await_("the next batch", (job.checkpoint / "commits/1").exists)
        return mark_sink(*arguments, batch=batch, **options)

    job.send("1")
    with patch.object(spark_points, "mark_sink", overtaken), job.running():
        await_("three points", lambda: job.points and len(job.points.entries()) == 3, 45)
    start, first, second = job.points.read_all(job.points.entries())
    assert [INTERVAL, INTERVAL] == [first.reason, second.reason]
    # As after a kill between the commits of the sink and of the checkpoint.
    (job.checkpoint / "commits/1").unlink()
    stock = job.writer("-int(id)").trigger(availableNow=True)

    kill_at("spark-rewind.before-rename", lambda: job.rewind(first), 3)
    with pytest.raises(StreamingQueryException):
        stock.start().awaitTermination()
    job.rewind(first)
    stock.start().awaitTermination()
    assert [-2, 1] == job.numbers()

    job.forget_frame()
    job.check(start)
    job.rewind(start, "second")
    job.run("int(id) + 10")
    assert [11, 12] == job.numbers()


@pytest.mark.full
def test_the_next_revision_takes_the_point_that_a_kill_or_an_outage_has_prevented(job_of, kill_at, tmp_path):
    job = job_of("parquet")
    job.send("1")
    failpoints.arm(tmp_path / "points", *failpoints.SPARK_POINT_POINTS)
    job.run()
    assert [] == job.points.entries()
    job.replace()
    job.send("2")
    job.run(BUG)
    job.send("3")
    with patch.object(PointStore, "put", side_effect=Unavailable("the storage is down")):
        job.run(BUG)
    assert "the storage is down" in job.taker.warning
    job.run(BUG)

    expected = [(0, 1, REPLACEMENT), (1, 2, STOP), (2, 2, STOP)]
    assert expected == [(each.batch, each.revision, each.reason) for each in job.points.entries()]


@pytest.mark.full
@pytest.mark.parametrize("log_version", [1, 2])
def test_a_function_gets_no_batch_id_twice(job_of, log_version):
    calls = []

    def write(frame, batch_id):
        calls.append((batch_id, [row.n for row in frame.collect()]))
        assert batch_id != 1, "a bad revision"

    job = job_of(write, snapshot_interval_s=600)
    job.session.conf.set("spark.sql.streaming.offsetLog.formatVersion", log_version)
    job.send("1")
    job.run()
    job.send("2")
    with pytest.raises(StreamingQueryException, match="a bad revision"):
        job.run(BUG)
    start = job.points.newest(before_revision=1)
    assert 2 == job.check(start).offsets_again
    job.rewind(start)
    job.run()

    assert (job.checkpoint / "offsets/4").read_text().startswith(f"v{log_version}")
    assert [(0, [1]), (1, [200]), (4, [1, 2])] == calls


@pytest.mark.full
def test_a_functions_source_shows_that_it_would_write_twice(job_of, tmp_path):
    path = str(tmp_path / "rows")

    def appends(frame, _batch_id):
        frame.write.mode("append").parquet(path)

    def appends_once_per_id(frame, batch_id):
        frame.write.option("txnVersion", batch_id).mode("append").parquet(path)

    def overwrites(frame, _batch_id):
        frame.write.mode("overwrite").parquet(path)

    job = job_of(overwrites)
    for function in (overwrites, appends, appends_once_per_id):
        job.sink = function
        job.run()
        assert (function is not overwrites) == bool(job.call(QUERY, function_objection, Calls(), ()))


def test_a_point_is_refused_if_its_kafka_input_is_gone_or_its_checkpoint_is_another_jobs(job_of):
    job = job_of("noop")
    admin = Admin(job.settings.kafka_config())
    job.send("1")
    job.run()
    point = job.points.newest()
    job.send("2", "3")
    assert job.restore().refusal(point) is None

    shutil.rmtree(job.checkpoint)
    job.writer().trigger(availableNow=True).start().awaitTermination()
    refused(job, point, "another job has replaced its checkpoint")

    admin.trim(job.name, 0, before=2)
    refused(job, point, "were deleted")
    admin.delete([job.name])
    admin.await_gone(job.name)
    admin.create(job.name, partitions=1, settings={})
    refused(job, point, "topic was recreated")
    job.replace(sources=(("subscribe", "another"),))
    refused(job, point, "no longer reads a source")


def test_other_sources_are_rejected_by_name(job_of, tmp_path):
    job = job_of("noop")
    streams = job.session.readStream
    elsewhere = job.settings.model_copy(update={"bootstrap_servers": ""})
    assert "another Kafka cluster" in rewind_obstacle(job.source(), Writer("noop"), elsewhere)
    assert "" == rewind_obstacle(job.source().join(job.session.range(1), "id"), Writer("noop"), job.settings)

    (tmp_path / "input").mkdir()
    job.source = lambda: streams.schema("id STRING").json(str(tmp_path / "input"))
    job.run()
    # As an earlier release has stored it.
    job.replace(rewind_obstacle="")
    job.run()
    with pytest.raises(InvalidInput, match="format json"):
        job.restore()


@pytest.mark.full
@pytest.mark.parametrize("sink", ["parquet", "delta"])
def test_a_rewind_crosses_a_backfill_and_lists_its_range(job_of, sink):
    job = job_of(sink)
    requests = Recomputes(job.registry.engine)
    options = {"kafka.bootstrap.servers": job.settings.bootstrap_servers, "startingOffsets": "earliest"}
    records = job.session.readStream.format("kafka").load(**options, subscribe=job.name)
    job.source = lambda: records.selectExpr("string(value) AS id", "timestamp")
    job.other_columns = ["timestamp"]
    job.send("1")
    job.run()
    point = job.points.newest()
    start_ms, end_ms = point.at_ms - 3_600_000, point.at_ms + 3_600_000
    job.send("2")
    with job.running(BUG) as query:
        query.processAllAvailable()
        request = requests.ask(job.name, QUERY, from_ms=start_ms, to_ms=end_ms, dry_run=False)
        await_("the backfill", lambda: requests.get(request).finished_at, 60)
    assert [100, 200] == job.numbers(), requests.get(request).error

    assert ((start_ms, end_ms),) == job.check(point).backfills
    job.rewind(point)
    job.run()
    assert [1, 2] == job.numbers()


class SourceTable:
    """The Delta table from which the job streams, with these options."""

    def __init__(self, job, path, **options):
        self.session, self.path = job.session, path
        job.source = lambda: job.session.readStream.format("delta").load(str(path), **options)

    def append(self, value):
        self.session.sql(f"SELECT {value} AS id").write.format("delta").save(str(self.path), mode="append")

    def sql(self, statement):
        self.session.sql(statement.format(f"delta.`{self.path}`"))

    def commit(self, version):
        return self.path / f"_delta_log/{version:020}.json"


@contextmanager
def missing(*files):
    for file in files:
        file.rename(f"{file}.away")
    yield
    for file in files:
        os.rename(f"{file}.away", file)


@pytest.mark.full
def test_a_delta_source_is_read_again_unless_its_versions_are_gone(job_of, tmp_path):
    job = job_of("parquet")
    table = SourceTable(job, tmp_path / "source table")
    table.append(1)
    table.sql("ALTER TABLE {} SET TBLPROPERTIES (delta.checkpointInterval = 3)")
    job.run()
    point, read_before = job.points.newest(), list(table.path.glob("*.parquet"))
    job.check(point)
    table.append(2)
    table.append(3)
    job.run(BUG)
    table.sql("OPTIMIZE {}")
    with missing(*read_before):
        assert "VACUUM" in job.check(point).notes[0]
        job.rewind(point)
        job.run()
    assert [1, 2, 3] == job.numbers()

    with missing(*map(table.commit, range(3))):
        refused(job, point, "no longer goes back to version 2")
    os.utime(table.commit(2), (1, 1))
    refused(job, point, "about to expire")
    table.commit(2).touch()
    job.session.conf.set("spark.databricks.delta.retentionDurationCheck.enabled", False)
    job.session.conf.set("spark.sql.sources.parallelPartitionDiscovery.parallelism", 2)
    table.sql("VACUUM {} RETAIN 0 HOURS")
    refused(job, point, "VACUUM")
    table.sql("REPLACE TABLE {} (other INT) USING delta")
    refused(job, point, "a column was dropped|deleted or replaced")
    shutil.rmtree(table.path)
    table.append(1)
    refused(job, point, "deleted or replaced")


@pytest.mark.full
def test_a_change_feed_is_read_again_but_not_by_a_query_that_stops_at_changes(job_of, tmp_path):
    job = job_of("parquet")
    job.session.conf.set("spark.databricks.delta.properties.defaults.enableChangeDataFeed", True)
    table = SourceTable(job, tmp_path / "source", readChangeFeed=True)
    table.append(1)
    job.run()
    point = job.points.newest()
    table.sql("UPDATE {} SET id = 2")
    job.run(BUG)
    with missing(*table.path.glob("_change_data/*.parquet")):
        refused(job, point, "VACUUM")
    job.check(point)
    job.rewind(point)
    job.run()
    assert [1, 1, 2] == job.numbers()

    SourceTable(job, table.path)
    with pytest.raises(StreamingQueryException, match="DELTA_SOURCE_TABLE_IGNORE_CHANGES"):
        job.run()
    refused(job, point, "version 1 changed or deleted rows")
