"""What executors would write to their own disks is rejected. The settings name a cluster, but Spark is local here."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from pipelines.config.settings import Settings
from pipelines.delivery.callback import GuardedCallback
from pipelines.delivery.writes import capture
from pipelines.script_runtime.queries.locations import check_batch_writes, require_shared_query, unshared_notices
from pipelines.tables.writer import Writer
from statestore.errors import InvalidConfig
from tests.support.backfill.script_in_memory import MemoryScript, orders

CLUSTER = Settings(home="/data/home", spark_master="spark://master.invalid:7077", shared_dirs=["/mnt/shared"])
CONSOLE = Writer("console", output_mode="update")


def rejected(frame, writer, settings=CLUSTER, *, compiled=None):
    """The purpose and path that the error names, or None."""
    planned = SimpleNamespace(writer=writer, compiled=compiled, record=SimpleNamespace(name="q"))
    try:
        require_shared_query(frame, planned, "p", settings)
    except InvalidConfig as error:
        assert "shared_dirs" in error.hint
        return error.fields["purpose"], error.fields["path"]
    return None


@pytest.fixture(scope="module")
def stream(script_spark):
    return script_spark.readStream.format("rate").load()


@pytest.mark.parametrize(
    ("format_name", "path", "lost"),
    [
        ("parquet", "/data/out", "/data/out"),
        ("JSON", "file:/data/a b", "/data/a b"),
        ("delta", "file:///data/out", "/data/out"),
        ("csv", "out", "{cwd}/out"),
        ("parquet", "/mnt/shared2/out", "/mnt/shared2/out"),
        ("parquet", "/mnt/shared/../out", "/mnt/out"),
        ("a.custom.source", "/data/out", "/data/out"),
        ("parquet", "/mnt/shared", None),
        ("delta", "file:///mnt/shared/out/", None),
        ("parquet", "s3a://bucket/out", None),
        ("parquet", "hdfs:///out", None),
        ("a.search.index", "orders", None),
        ("foreachBatch", "/data/unused", None),
    ],
)
def test_the_path_of_a_sink(stream, format_name, path, lost):
    cwd = stream.sparkSession._jvm.System.getProperty("user.dir")
    writer = Writer(format_name, {"path": path})
    assert rejected(stream, writer) == (lost and ("sink", lost.format(cwd=cwd)))
    assert rejected(stream, writer, Settings()) is None


def test_the_location_of_a_table(script_spark, stream, tmp_path, unique):
    script_spark.sql(f"CREATE DATABASE {unique} LOCATION '{tmp_path / 'database'}'")
    script_spark.sql(f"CREATE TABLE {unique}.old (n INT) USING parquet LOCATION '{tmp_path / 'old'}'")
    shared = CLUSTER.model_copy(update={"shared_dirs": [tmp_path]})
    for table, folder in ((f"{unique}.old", "old"), (f"spark_catalog.{unique}.New", "database/new")):
        assert rejected(stream, Writer("parquet", table=table)) == ("sink", str(tmp_path / folder))
        assert rejected(stream, Writer("parquet", table=table), shared) is None
    assert rejected(stream, Writer("parquet", table="new"))[1].endswith("/warehouse/new")
    assert rejected(stream, Writer("parquet", {"path": "/mnt/shared/new"}, table="new")) is None


def test_only_a_checkpoint_with_sparks_state_must_be_shared(script_spark, stream):
    static = script_spark.range(3).toDF("value").distinct()
    for frame in (stream, stream.join(static, "value")):
        assert rejected(frame, CONSOLE) is None
    counted = stream.groupBy("value").count()
    for frame in (counted, stream.distinct(), stream.limit(1), stream.join(stream.select("value"), "value")):
        assert rejected(frame, CONSOLE) == ("checkpoint", "/data/home/checkpoints/p")
    assert rejected(counted, CONSOLE, compiled=object()) is None
    for url in ("/mnt/checkpoints", "s3a://bucket/checkpoints"):
        settings = CLUSTER.model_copy(update={"checkpoint_url": url})
        assert rejected(counted, CONSOLE, settings) is None
        own = replace(CONSOLE, options={"checkpointlocation": "/tmp/own"})
        assert rejected(counted, own, settings) == ("checkpoint", "/tmp/own")


def test_a_deploy_warns_only_if_an_agent_starts_the_driver(stream):
    planned = SimpleNamespace(writer=Writer("json", {"path": "/out"}), compiled=None, record=SimpleNamespace(name="q"))
    (notice,) = unshared_notices(stream, planned, "p", Settings(agent="main"))
    assert notice.startswith("the sink of q is the local path /out,")
    assert [] == list(unshared_notices(stream, planned, "p", Settings()))


def test_batch_writes_inside_and_outside_foreach_batch(script_spark, tmp_path, monkeypatch):
    monkeypatch.setattr(capture, "_checks", [])
    check_batch_writes(CLUSTER.model_copy(update={"shared_dirs": [tmp_path / "shared"]}))
    rows, local = script_spark.range(0, 2, 1, 1), str(tmp_path / "local")
    for write in (
        lambda frame, _id: frame.write.json(local, mode="append"),
        lambda frame, _id: frame.write.option("PATH", local).mode("overwrite").save(),
        lambda frame, _id: frame.write.saveAsTable("written"),
        lambda frame, _id: frame.writeTo("written").create(),
    ):
        with pytest.raises(InvalidConfig, match="their own disks"):
            write(rows, 0)
        with pytest.raises(InvalidConfig, match="their own disks"):
            GuardedCallback(write, owner="p/q").run(rows, 0, "identity")
    assert not (tmp_path / "local").exists() and not script_spark.catalog.tableExists("written")
    rows.write.csv(str(tmp_path / "shared" / "rows"))
    assert ["0\n1\n"] == [file.read_text() for file in (tmp_path / "shared" / "rows").glob("*.csv")]


@pytest.mark.parametrize(
    ("destination", "path"), [("parquet:/data/again", "/data/again"), ("delta:/data/t", "/data/t"), ("", "/nowhere")]
)
def test_the_destination_of_a_backfill(script_spark, destination, path):
    script = MemoryScript(orders(script_spark).select("ts", "id"))
    script._query = replace(script._query, settings=CLUSTER.model_copy(update={"bootstrap_servers": "localhost:9092"}))
    with pytest.raises(InvalidConfig, match=f"path=`{path}`"):
        script.live.backfill(0, 3_600_000, destination=destination, time_column="ts")
