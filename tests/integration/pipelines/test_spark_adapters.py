"""The functions that wrap Spark's private interfaces, on a real session."""

from pathlib import Path

import pytest
from pyspark.sql.streaming import StreamingQuery
from pyspark.sql.types import StructType

from pipelines.checkpoint.files import CheckpointFiles
from pipelines.spark import arrow_frames, frames, hadoop, java, jvm, streams
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.task_log import hide_task_failures
from pipelines.spark.try_eval import try_eval
from pipelines.tables import catalog


def test_values_of_the_jvm(script_spark):
    jvm.ping()
    hide_task_failures()
    jvm.set_property("rollforward.test", "set")
    assert script_spark._jvm.System.clearProperty("rollforward.test") == "set"
    assert jvm.launched_process().poll() is None
    assert not java.is_stopped(script_spark)
    assert Path(java.temporary_folder(script_spark)).is_absolute()
    assert java.available_processors(script_spark) > 0
    assert [java.has_class(script_spark, name) for name in ("java.lang.String", "no.Such")] == [True, False]
    assert java.matching(script_spark, r"\p{Lower}+", ["ab", "ab1"]) == ["ab"]
    assert java.duration_ms(script_spark, "15m") == 900_000
    assert java.trigger_interval_s(script_spark, {"processingTime": " 2 seconds"}) == 2
    assert java.trigger_interval_s(script_spark, {"once": True}) == 0


def test_frames(script_spark, tmp_path):
    rows = script_spark.range(3, numPartitions=1)
    assert "Physical Plan" in frames.explained(rows)
    assert rows.select(try_eval(rows, "try_to_binary(string(1 div id), 'utf-8')")).first() == (None,)
    renamed = frames.retyped(rows, StructType().add("n", "long"))
    (page,) = arrow_frames.pages_of(renamed, arrow_frames.arrow_schema(renamed.schema))
    assert page.to_pydict() == {"n": [0, 1, 2]}

    stored, setting = rows.localCheckpoint(), "spark.sql.files.maxRecordsPerFile"
    frames.plain_writer(frames.with_settings(stored, {setting: "1"})).json(str(tmp_path / "out"))
    assert len(list(tmp_path.glob("out/part-*"))) == 3
    assert script_spark.conf.get(setting) == "0"
    frames.drop_checkpoint(stored)


def test_paths_with_special_characters(script_spark, tmp_path):
    files = CheckpointFiles(script_spark, f"{tmp_path}/a b%20/")
    files.write("offsets/7", b'v1\n{"a": 1}')
    assert (files.numbers("offsets"), files.record("offsets/7")) == ([7], {"a": 1})
    assert files.is_folder("offsets") and not files.is_folder("offsets/7")
    assert files.encoded(files.url()).endswith("/a%20b%2520")
    assert files.decoded(files.encoded(files.url())) == files.url()
    for name in ("7", "8"):
        files.download(f"offsets/{name}", tmp_path / name)
    assert [each.name for each in tmp_path.glob("?")] == ["7"]
    with pytest.raises(SPARK_ERRORS) as raised:
        files.lines("offsets/8")
    assert "FileNotFound" in next(java.java_causes(raised.value)).toString()


def test_locations_of_tables(script_spark):
    assert catalog.catalog_of(script_spark, "db.`a.b`") == ("spark_catalog", ["db", "a.b"])
    assert catalog.database_folder(script_spark, "missing") == ""
    warehouse = hadoop.Folder(script_spark, catalog.database_folder(script_spark, "default"))
    warehouse.write("left_over/file")
    assert catalog.existing_table_folder(script_spark, "left_over") == warehouse.url("left_over")
    warehouse.delete("left_over")
    assert not any(catalog.existing_table_folder(script_spark, name) for name in ("left_over", "missing.t", "a.b.c.d"))


def test_a_streaming_query(script_spark, tmp_path):
    assert streams.has_format(script_spark, "parquet") and not streams.has_format(script_spark, "missing")
    assert streams.progress_settings(script_spark) == (100, 10)
    (tmp_path / "input").write_text("row")
    query = StreamingQuery(None)
    streams.share_query(script_spark.readStream.text(str(tmp_path)).writeStream.format("noop").start(), query)
    try:
        query.processAllAvailable()
        assert streams.query_manager(script_spark).get(query.id) is not None
        assert streams.last_trigger_time(query)
        assert [each["batchId"] for each in streams.finished_batches(query, after=-1)] == [0]
    finally:
        streams.stop_query(query, script_spark.sparkContext)
    with pytest.raises(streams.QueryEnded):
        streams.Execution(query).require_active()
