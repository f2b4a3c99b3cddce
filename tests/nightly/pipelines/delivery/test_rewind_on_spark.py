"""Restore points and rewinds of queries that run on Spark's own checkpoint.

The cases that `tests/integration/pipelines/delivery/test_rewind_on_spark.py` has no time for.
"""

import os
import shutil
from unittest.mock import patch

import pytest
from pyspark.errors import StreamingQueryException

from pipelines.metastore.function_calls import Calls
from pipelines.metastore.recomputes import Recomputes
from pipelines.script_runtime.queries import spark_points
from pipelines.undo.sinks import function_objection
from statestore import failpoints
from statestore.errors import Unavailable
from statestore.snapshots.points import INTERVAL, REPLACEMENT, STOP, PointStore
from tests.integration.pipelines.delivery import test_rewind_on_spark as in_ci
from tests.integration.pipelines.delivery.test_rewind_on_spark import BUG, SourceTable, job_of, missing, refused
from tests.support.spark_rewinds import QUERY
from tests.support.waiting import await_

__all__ = ["job_of"]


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
        assert (function is not overwrites) == bool(function_objection(job.found(), Calls(), ()))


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


@pytest.mark.parametrize("sink", ["delta"])
def test_a_crashing_revision_is_undone_after_a_purge_and_with_a_kill_at_every_step(job_of, kill_at, sink):
    in_ci.test_a_crashing_revision_is_undone_after_a_purge_and_with_a_kill_at_every_step(job_of, kill_at, sink)
