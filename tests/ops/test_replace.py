"""`deploy --replace` from the command line, with real drivers."""

import json
import signal

import pytest

from ops import control
from statestore import failpoints
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

pytestmark = pytest.mark.full
SQL = """
CREATE STREAM bids (auction STRING, price BIGINT) WITH (kafka_topic='{topic}', value_format='json');
CREATE TABLE totals AS SELECT auction, SUM(price) AS total FROM bids WHERE price > {least} GROUP BY auction;
"""
SCRIPT = """
import os
from pyspark.sql import SparkSession
spark = SparkSession.builder.getOrCreate()
words = (spark.readStream.format("kafka").option("kafka.bootstrap.servers", os.environ["BROKERS"])
    .option("subscribe", os.environ["TOPIC"]).option("startingOffsets", "earliest").load()
    .selectExpr("string(value) AS word"))

def save(frame, batch_id):
    for row in frame.collect():
        if row.word == "bad":
            raise ValueError("a bug")
        print(batch_id, row.word, row["count"], file=open(os.environ["OUTPUT"], "a"))

words.groupBy("word").count().writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
"""


@pytest.fixture
def world(settings, unique, tmp_path):
    world = ScriptWorld(settings.model_copy(update={"spark_start": "when-needed"}), unique, tmp_path / "project")
    yield world
    world.close()


def test_a_running_sql_pipeline_keeps_its_state_wherever_the_replacement_is_killed(world, tmp_path):
    name, points = world.name, tmp_path / "points"
    points.mkdir()

    def deploy(least, *flags, **more):
        world.write("q.sql", SQL.format(topic=name, least=least))
        return world.command("deploy", str(world.folder / "q.sql"), "-p", name, "--json", *flags, **more)

    def totals_after_bids(count):
        world.send(*(json.dumps({"auction": "a", "price": price}) for price in (1, 10, 100, 1000)))
        await_("the results", lambda: world.registry.records(name) == 4 * count, 120)
        return json.loads(world.records(f"{name}-totals")[-1].value)["TOTAL"]

    deploy(0)
    world.command("start", name)
    assert 1111 == totals_after_bids(1)
    (change,) = json.loads(deploy(1, "--dry-run").stdout)["changes"]
    assert ("changed", {"totals": "kept"}) == (change["change"], change["stores"])
    assert 2 == json.loads(deploy(1, "--replace").stdout)["revision"]
    assert 2221 == totals_after_bids(2)
    for count, least, point, total in ((3, 10, "replace.stored", 3321), (4, 100, "replace.stopped", 4321)):
        failpoints.arm(points, point)
        deploy(least, "--replace", code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
        await_("the old driver's exit", lambda: not control.is_running(world.settings, world.registry, name), 120)
        assert not json.loads(deploy(least, "--replace").stdout)["changed"]
        assert total == totals_after_bids(count)
    # No store was rebuilt, although each was written by other code.
    assert {0} == {row.plan["records"] for row in world.registry.recoveries(name)}


def test_a_fix_reaches_a_script_that_keeps_failing(world, tmp_path):
    output = tmp_path / "output"
    world.variables["OUTPUT"] = str(output)
    world.write("job.py", SCRIPT)
    world.deploy()
    world.send("bad", "bad")
    assert "a bug" in world.run_until_end(code=1).stderr
    world.write("job.py", SCRIPT.replace('== "bad"', '== "worse"').replace(".count()", ".agg({'word': 'max'})"))
    assert "keys or stateful operators" in world.deploy("--replace", code=1).stderr
    world.write("job.py", SCRIPT.replace('== "bad"', '== "worse"'))
    assert "is replaced by revision 2" in world.deploy("--replace").stdout
    world.send("bad")
    world.run_until_end()
    assert ["0 bad 2", "1 bad 3"] == output.read_text().splitlines()
