"""What a query's analyzed plan says about reading its input again, for any source."""

import os
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from pyspark.sql import functions as F
from pyspark.sql.streaming.stateful_processor import StatefulProcessor

from pipelines.plan.refs import TableRef
from pipelines.plan.replay import Cause
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.fingerprint import filter_fingerprint
from pipelines.scripts.compiler.catalyst.sources import stream_sources
from pipelines.scripts.compiler.catalyst.static_tables import static_text
from pipelines.scripts.compiler.lineage import replay_verdict, with_lineage
from pipelines.scripts.compiler.replay_differences import replay_causes
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.tables.writer import Writer
from pipelines.undo.shapes import shape_of
from pipelines.undo.verdicts import changed_joins

RECENT = "timestamp > current_timestamp() - INTERVAL 60 SECONDS"


class Nothing(StatefulProcessor):
    def init(self, handle):
        pass

    def handleInputRows(self, key, rows, timers):
        return iter(())


def stream(session, **options):
    options = {"kafka.bootstrap.servers": "unused:1", "subscribe": "orders", **options}
    return session.readStream.format("kafka").load(**options).select("timestamp", F.col("offset").alias("id"))


def sql(rows, text):
    return rows.sparkSession.sql(text, rows=rows)


def timed(rows):
    return rows.withWatermark("timestamp", "2 seconds")


def processed(rows, mode):
    return timed(rows).groupBy("id").transformWithStateInPandas(Nothing(), "id LONG", "append", mode)


def applied(rows, timeout):
    return timed(rows).groupBy("id").applyInPandasWithState(lambda *_: iter(()), "id LONG", "n LONG", "append", timeout)


def stamped(rows):
    return rows.withColumn("seen", F.current_timestamp())


SHAPES = {
    "a copy": (lambda rows: rows, None),
    "the time as a column": (stamped, None),
    "a random column": (lambda rows: rows.selectExpr("*", "uuid() AS key").where("id > 3"), None),
    "the time in an aggregate": (lambda rows: stamped(rows).groupBy("id").agg(F.max("seen")), None),
    "a watermark": (lambda rows: timed(rows).groupBy(F.window("timestamp", "1 minute")).count(), None),
    "a deduplication": (lambda rows: stamped(timed(rows)).dropDuplicates(["id", "timestamp"]), None),
    "a processor": (lambda rows: processed(rows, "none"), None),
    "a function with state": (lambda rows: applied(rows, "NoTimeout"), None),
    "a filter by the clock": (lambda rows: rows.where(RECENT), Cause.CLOCK),
    "a filter by a column of it": (lambda rows: stamped(rows).alias("a").where("timestamp < seen"), Cause.CLOCK),
    "a filter after a union": (lambda rows: stamped(rows).union(stamped(rows)).where("timestamp < seen"), Cause.CLOCK),
    "a window of it": (lambda rows: stamped(rows).groupBy(F.window("seen", "1 minute")).count(), Cause.CLOCK),
    "whole rows with it": (lambda rows: stamped(rows).distinct(), Cause.CLOCK),
    "SQL's DISTINCT": (lambda rows: sql(rows, "SELECT DISTINCT id, current_date() FROM {rows}"), Cause.CLOCK),
    "a common table expression": (
        lambda rows: sql(
            rows, "WITH a AS (SELECT *, now() AS seen FROM {rows}) SELECT * FROM a WHERE timestamp < seen"
        ),
        Cause.CLOCK,
    ),
    "a random filter": (lambda rows: rows.where(F.rand() < 0.5), Cause.CLOCK),
    "a sample": (lambda rows: rows.sample(0.5), Cause.CLOCK),
    "a nondeterministic function": (
        lambda rows: rows.where(F.udf(lambda: True, "boolean").asNondeterministic()()),
        Cause.CLOCK,
    ),
    "a static side by the clock": (
        lambda rows: rows.join(rows.sparkSession.range(9).where("id < day(current_date())"), "id"),
        Cause.STATIC_CLOCK,
    ),
    "a limit": (lambda rows: rows.limit(5), Cause.LIMIT),
    "expiring ids": (lambda rows: timed(rows).dropDuplicatesWithinWatermark(["id"]), Cause.EXPIRING_DUPLICATES),
    "timers": (lambda rows: processed(rows, "EventTime"), Cause.TIMERS),
    "timeouts": (lambda rows: applied(rows, "ProcessingTimeTimeout"), Cause.TIMERS),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_cause_is_found_only_where_it_decides_which_rows_exist(session, shape):
    steps, cause = SHAPES[shape]
    assert (() if cause is None else (cause,)) == replay_causes(steps(stream(session)), "append")


def test_the_verdict_does_not_depend_on_the_source(session, tmp_path):
    files = session.readStream.schema("timestamp TIMESTAMP").json(str(tmp_path))
    assert (Cause.CLOCK,) == replay_causes(files.where(RECENT), "append")


def test_the_limit_of_a_complete_result_is_harmless(session):
    assert () == replay_causes(stream(session).groupBy("id").count().orderBy("count").limit(3), "complete")


def test_a_rate_limit_counts_only_with_a_watermark_that_drops_rows(session):
    rows = stream(session, maxOffsetsPerTrigger="10")
    windows = SHAPES["a watermark"][0](rows)
    found = [replay_causes(*each) for each in ((timed(rows), "append"), (windows, "complete"), (windows, "append"))]
    assert [(), (), (Cause.RATE_LIMIT,)] == found


def test_a_source_below_a_common_table_expression_is_found(session):
    assert ["kafka"] == [name for name, _ in stream_sources(SHAPES["a common table expression"][0](stream(session)))]


def test_a_filter_differs_by_its_values_and_not_by_their_order_or_a_plain_column(session):
    def rows(second, *ids):
        since = datetime(2026, 1, 1, second=second, tzinfo=UTC)
        return stream(session).where((F.col("timestamp") > since) & F.col("id").isin(*ids))

    first = filter_fingerprint(rows(0, 1, 2))
    assert first == filter_fingerprint(rows(0, 2, 1).withColumn("run", F.lit("b"))) != filter_fingerprint(rows(1, 1, 2))
    assert shape_of(found_query(rows(0, 1, 2))) == shape_of(found_query(rows(0, 2, 1)))


@pytest.mark.parametrize("is_sql", [False, True])
def test_a_shape_changes_with_the_rows_of_a_table_in_the_code(session, is_sql):
    def shape(rate):
        listed = session.createDataFrame([(1, rate)], "id LONG, rate LONG")
        rates = session.sql(f"SELECT * FROM VALUES (1, {rate}) AS rates(id, rate)") if is_sql else listed
        return shape_of(found_query(stream(session).join(rates, "id")))

    assert shape(2) == shape(2) != shape(200)


def test_a_second_run_with_another_cutoff_marks_the_query_for_good(session, settings):
    def run(record, since):
        rows = stream(session).where(f"id > {since}")
        return with_lineage(record, rows, Writer("console"), settings, str)

    first = run(QueryRecord("q", SPARK, "", "", "", "", ""), 1)
    assert () == run(first, 1).verdict.causes
    assert (Cause.CHANGING_FILTER,) == run(run(first, 2), 2).verdict.against_backfills


def found_query(frame, writer=None):
    planned = SimpleNamespace(writer=writer or Writer("console"))
    record = SimpleNamespace(lookups=(), declared_tables=())
    return SimpleNamespace(session=frame.sparkSession, frame=frame, planned=planned, record=record)


def test_joined_tables_are_located_and_a_change_of_deltas_rows_is_found(session, tmp_path):
    lake, files = str(tmp_path / "customers"), str(tmp_path / "regions")
    session.range(3).coalesce(1).write.format("delta").save(lake)
    session.range(3).coalesce(1).write.parquet(files)
    fixed = session.read.format("delta").option("versionAsOf", 0).load(lake)
    customers, regions = session.read.format("delta").load(lake), session.read.parquet(files)
    joined = stream(session).join(F.broadcast(customers), "id", "left").join(regions, "id")
    in_subquery = sql(stream(session), f"SELECT *, (SELECT max(id) FROM delta.`{lake}`) FROM {{rows}}")

    def joins(frame):
        return replay_verdict(frame, Writer("console"), str).joins

    assert (TableRef(f"file://{lake}", True), TableRef(f"file://{files}")) == joins(joined)
    assert (TableRef(f"file://{lake}", True),) == joins(in_subquery)
    assert () == joins(stream(session).join(fixed, "id").join(session.range(3), "id"))

    assert "version=0" in static_text(jvm.analyzed(fixed))
    assert [f"file:{lake}"] == changed_joins(found_query(joined), 0)
    os.utime(f"{lake}/_delta_log/{0:020}.json", (1000, 1000))
    point_ms = 2_000_000
    session.sql(f"ALTER TABLE delta.`{lake}` SET TBLPROPERTIES (owned_by = 'sales')")
    assert [] == changed_joins(found_query(joined), point_ms)
    session.range(3, 4).coalesce(1).write.format("delta").mode("append").save(lake)
    assert [f"file:{lake}"] == changed_joins(found_query(joined), point_ms)


def test_a_shape_changes_with_the_plan_and_not_with_ids_or_seeds(session):
    def shape(since="2026-01-01", delay="2 seconds", how="inner", topic="orders", path="/lake/a"):
        rows = stream(session, subscribe=topic).where(f"timestamp > '{since}'").withWatermark("timestamp", delay)
        rows = rows.join(session.range(3), "id", how).select("*", F.rand(), F.expr("uuid()"))
        rows = rows.withColumn("tags", F.transform(F.array("id"), lambda each: each + 1))
        return shape_of(found_query(rows, Writer("parquet", {"path": path})))

    changes = {"since": "2026-02-01", "delay": "3 seconds", "how": "left", "topic": "other", "path": "/lake/b"}
    assert shape() == shape() and not shape().calls_python
    assert [] == [name for name, value in changes.items() if shape(**{name: value}) == shape()]
    assert shape_of(found_query(stream(session), Writer("foreachBatch", function=print))).calls_python
