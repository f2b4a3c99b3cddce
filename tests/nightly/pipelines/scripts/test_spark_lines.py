"""Launch lines that were written for spark-submit, deployed through the command line."""

import json
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pyspark
import pytest

from pipelines.admin.recover_at import chosen
from pipelines.reads.store_names import find_any_store
from tests.support.scripts import ScriptWorld

CONNECTOR = "org.apache.spark:spark-sql-kafka-0-10_2.12:3.5.1"
ANSI_OFF = "spark.sql.ansi.enabled=false"
ROWS = """
import os
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.config("spark.jars.packages", os.getenv("IN_CODE", "")).getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"]}
rows = (spark.readStream.format("kafka").options(**kafka).option("subscribe", os.environ["TOPIC"])
    .option("startingOffsets", "earliest").load().selectExpr("int(string(value)) AS v"))
"""
COUNTS = """
counts = rows.groupBy("v").count().writeStream.outputMode("update").queryName("Orders.EU")
query = counts.foreachBatch(lambda frame, _: frame.collect()).start()
"""
REMOTE = """
import shop
from pyspark import SparkFiles
assert spark._jvm.Thread.currentThread().getContextClassLoader().getResource("in-the-jar")
stage = open("app.conf").read()
label = F.udf(lambda v: f"{v} {shop.NAME} {stage} {open(SparkFiles.get('app.conf')).read()}")
writer = rows.select(label("v").alias("value")).writeStream.format("kafka").options(**kafka)
writer.option("topic", os.environ["TOPIC"] + "-out").start().awaitTermination()
"""


@pytest.fixture
def world(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    yield world
    world.close()


@pytest.fixture
def site(tmp_path):
    """The URL of a web server for `tmp_path`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def deploy(world, line, code=0):
    return world.command("deploy", "-p", world.name, *line.split(), code=code, cwd=world.folder, **world.variables)


def test_a_line_for_spark_3_on_kubernetes_deploys_with_what_to_decide(world):
    world.write("job.py", ROWS + COUNTS + "query.awaitTermination(60)\nrows.writeStream.queryName('later').start()")
    script = f"local://{world.folder}/job.py"
    done = deploy(world, f"--packages {CONNECTOR} --idempotent Orders.EU=v --idempotent later {script} --name orders")
    assert f"{script} -- --name orders" in done.stderr
    assert f"add --conf {ANSI_OFF}" in done.stdout
    assert "a backfill of orders_eu sends its foreachBatch function" in done.stdout
    assert "the backfill of later is declared" in done.stdout
    (stage,) = chosen(world.registry.pipeline(world.name), "Orders.EU", None)
    for name in ("Orders.EU", f"{world.name}.Orders.EU"):
        assert "orders_eu" == stage.stage.query == find_any_store(world.registry, name).stage.query


def test_an_option_for_a_query_that_cannot_start_is_rejected(world):
    world.write("job.py", ROWS + COUNTS + "query.awaitTermination()")
    said = deploy(world, "--idempotent a --backfill-into b=t --time-column c=v job.py", code=1).stderr
    assert "--idempotent a, --backfill-into b, --time-column c" in said
    assert "choose from: Orders.EU" in said
    assert world.registry.find(world.name) is None


def test_remote_and_renamed_files_are_stored_and_the_lines_package_is_used(world, site, tmp_path):
    (tmp_path / "job.py").write_text(ROWS + REMOTE)
    (tmp_path / "prod.conf").write_text("prod")
    for name, member in (("lib.zip", "shop.py"), ("extra.jar", "in-the-jar")):
        with zipfile.ZipFile(tmp_path / name, "w") as archive:
            archive.writestr(member, "NAME = 'remote'")
    world.write("shop.py", "NAME = 'local'")
    world.variables["IN_CODE"] = "org.apache.spark:spark-protobuf_2.12:3.5.0"
    package = f"org.apache.spark:spark-protobuf_2.13:{pyspark.__version__}"
    # This file system of Hadoop's needs no server, but does need the line's properties.
    line = (
        f"--json --conf {ANSI_OFF} --conf spark.hadoop.fs.viewfs.mounttable.lake.link./code=file://{tmp_path} "
        f"--py-files viewfs://lake/code/lib.zip --jars viewfs://lake/code/extra.jar --packages {package} "
        f"--files ../prod.conf#app.conf {site}/job.py?signature=hunter2"
    )
    done = deploy(world, line)
    assert [package] == json.loads(done.stdout)["script"]["packages"]["coordinates"]
    assert "ANSI" not in done.stdout
    assert "hunter2" not in done.stdout + done.stderr

    for name in ("job.py", "prod.conf", "lib.zip"):
        (tmp_path / name).unlink()
    world.send("1", "one")
    world.run_until_end()
    values = sorted(record.value for record in world.records(f"{world.name}-out"))
    assert [b"1 remote prod prod", b"None remote prod prod"] == values


def test_a_failed_download_is_reported_without_its_url(world, site):
    said = deploy(world, f"{site}/missing.py?signature=hunter2", code=1).stderr
    assert "missing.py" in said
    assert "FileNotFoundException" in said
    assert "hunter2" not in said
