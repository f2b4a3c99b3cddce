"""The commands that inspect a script keep the folder that it overwrites, and say so. A driver overwrites it."""

from contextlib import closing

import pytest

from tests.support.scripts import ScriptWorld

pytestmark = pytest.mark.prerelease

JOB = """
import os
from pyspark.sql import SparkSession
spark = SparkSession.builder.config("spark.sql.shuffle.partitions", 1).getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": os.environ["TOPIC"], "startingOffsets": "earliest"}
words = spark.readStream.format("kafka").load(**kafka).selectExpr("string(value) AS word")
spark.sql("SELECT 'a' AS word").write.mode("overwrite").parquet(os.environ["OUT"])
"""


@pytest.fixture
def world(settings, unique, tmp_path):
    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as made:
        made.variables["OUT"] = str(made.folder / "out")
        made.write("out/earlier", "rows")
        yield made


def shown(ended):
    return " ".join((ended.stdout + ended.stderr).split())


def names(world):
    return [path.name for path in (world.folder / "out").iterdir()]


def test_deploy_keeps_the_output_of_a_running_job(world):
    world.write("job.py", JOB + "words.writeStream.start(os.environ['OUT'], checkpointLocation='c').awaitTermination()")
    text = shown(world.deploy())
    assert names(world) == ["earlier"]
    assert f"every start of the pipeline will: {world.folder}/out (job.py:7)" in text
    assert "job.py:7 overwrites or deletes data in the output of query_1" in text


@pytest.mark.full
def test_a_script_that_fails_without_its_overwrite_is_told_why(world):
    world.write("job.py", JOB + "open(os.environ['OUT'] + '/_SUCCESS')")
    assert "out (job.py:7) were skipped" in shown(world.deploy(code=1))


@pytest.mark.full
@pytest.mark.timeout(600)
def test_only_a_driver_overwrites(world):
    world.write("job.py", JOB + "words.distinct().writeStream.foreachBatch(print).start().awaitTermination()")
    world.send("a", "b")
    compared = world.command("compare", "job.py", code=3, cwd=world.folder, **world.variables)
    assert "would change data" in shown(compared)
    world.deploy()
    assert names(world) == ["earlier"]

    world.run_until_end()
    written = names(world)
    assert "earlier" not in written

    exported = world.command("export-state", world.name, "--to", str(world.folder / "exported"))
    assert names(world) == written
    assert "export-state has not let the script overwrite" in shown(exported)
