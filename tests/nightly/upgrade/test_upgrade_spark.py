"""A script that 0.8.0 deployed on Spark 4.2 goes on there, and moves to the installed Spark as the upgrade guide says."""

from contextlib import closing

import pytest

from pipelines.config.spark_version import installed_spark
from pipelines.metastore.registry import Registry
from pipelines.scripts.deployment.definition import Script
from tests.support.delivery.delta_reader import read_delta
from tests.support.scripts import ScriptWorld
from tests.support.sinks import DELTA, DELTA_OPTIONS
from tests.support.upgrade.installation import (
    EIGHTH_RELEASE,
    RELEASED_DELTA,
    RELEASED_SPARK,
    cached_release,
    on_released_spark,
)

# Spark 4.3 puts the keys of a new `dropDuplicates` in another order. With `assign`, a query runs on Spark.
SCRIPT = """
import json, os
from pyspark.sql import SparkSession
spark = SparkSession.builder.config(map={options}).getOrCreate()
kafka, topic = {{"kafka.bootstrap.servers": os.environ["BROKERS"]}}, os.environ["TOPIC"]
for name, source in {{"here": {{"subscribe": topic}}, "there": {{"assign": json.dumps({{topic: [0, 1]}})}}}}.items():
    records = spark.readStream.format("kafka").load(startingOffsets="earliest", **kafka, **source)
    values = records.selectExpr("bigint(string(value)) AS n").selectExpr("n", *(f"n + {{at}} AS k{{at}}" for at in range(1, 6)))
    firsts = values.dropDuplicates(values.columns[::-1]).selectExpr("n * {factor} AS n")
    firsts.writeStream.queryName(name).format("delta").start("{lake}/" + name)
spark.streams.awaitAnyTermination()
"""
OPTIONS = {**DELTA_OPTIONS, "spark.jars.packages": RELEASED_DELTA, "spark.sql.shuffle.partitions": "1"}


@pytest.mark.timeout(1800)
def test_state_and_restore_points_outlast_the_change_of_spark(settings, unique, tmp_path):
    def deploy(factor):
        world.write("job.py", SCRIPT.format(options=OPTIONS, factor=factor, lake=tmp_path))
        world.deploy("--replace")

    def tables():
        return [sorted(read_delta(tmp_path / name)["n"].to_pylist()) for name in ("here", "there")]

    def run(*values):
        world.send(*values)
        world.run_until_end()
        return tables()

    def deployed():
        script = Script.from_json(world.registry.pipeline(unique).script)
        return script.spark_version, script.packages.coordinates, [query.engine for query in script.queries]

    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        # The release cannot open the database that the working tree has made.
        world.registry.close()
        world.settings = settings.model_copy(update={"metastore_url": f"sqlite:///{tmp_path}/released.db"})
        world.environment = on_released_spark(cached_release(EIGHTH_RELEASE))
        deploy(1)
        assert [[1, 2]] * 2 == run("1", "2")

        world.environment, world.registry = on_released_spark(), Registry(world.settings.metastore)
        deploy(100)
        assert [[1, 2, 300]] * 2 == run("2", "3")
        assert (RELEASED_SPARK, (RELEASED_DELTA,), ["rollforward", "spark"]) == deployed()

        world.environment = {}
        rejection = " ".join(world.run_until_end(code=1).stderr.split())
        assert RELEASED_DELTA in rejection and "deploy --replace" in rejection, rejection
        assert (
            "Nothing was changed"
            in world.command("rewind", unique, "--before-revision=2", "--revert", "--dry-run").stdout
        )
        deploy(100)
        assert [[1, 2, 300, 400]] * 2 == run("1", "3", "4")

        # The point and the code are those of 0.8.0. The code's Delta is replaced, as at a deploy.
        world.command("rewind", unique, "--before-revision", "2", "--revert", "--yes")
        assert [[1, 2]] * 2 == tables()
        assert (installed_spark(), (DELTA,), ["rollforward", "spark"]) == deployed()
        assert [[1, 2, 3, 4, 5]] * 2 == run("5")
