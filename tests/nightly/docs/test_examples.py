"""The manual's PySpark examples run as written, twice in a row. The second run finds the first one's output."""

import pytest
from deltalake import DeltaTable

from pipelines.scripts.deployment.spark_options import DELTA_PACKAGE
from tests.support.manual import example
from tests.support.scripts import ScriptWorld

TO_DELTA = """
import os
from pyspark.sql import SparkSession
{session}
source = {{"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": os.environ["TOPIC"]}}
rows = spark.readStream.format("kafka").options(**source, startingOffsets="earliest").load()
writer = rows.selectExpr("string(value) AS v").writeStream.format("delta").option("checkpointLocation", "checkpoint")
writer.trigger(availableNow=True).start("table").awaitTermination()
"""


@pytest.fixture
def world(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    yield world
    world.registry.close()


def test_the_delta_example_names_the_package_for_this_spark_and_runs_twice(world):
    script = TO_DELTA.format(session=example("docs/reference/pyspark.md", "python", "io.delta"))
    assert DELTA_PACKAGE in script
    world.write("job.py", script)
    world.deploy()
    for values in ("ab", "cd"):
        world.send(*values)
        world.run_until_end()
    assert list("abcd") == sorted(DeltaTable(world.folder / "table").to_pandas()["v"])


def test_the_guides_job_runs_twice(world):
    totals = f"{world.name}-totals"
    script = example("docs/guides/pyspark.md", "python", "# job.py")
    world.write("job.py", script.replace('"orders"', repr(world.name)).replace('"totals"', repr(totals)))
    world.deploy("--", world.settings.bootstrap_servers)
    # The job starts at the end of its topic.
    world.run_until_end()
    for values in ("ab", "cd"):
        world.send(*values)
        world.run_until_end()
    assert [b"2", b"4"] == [record.value for record in world.records(totals)]
