"""A bad revision whose driver fails at every start is undone while a supervisor keeps starting it."""

import threading
from contextlib import closing, suppress

import pytest

from ops.demo.job import committed_rows
from ops.drivers import control
from pipelines.metastore.registry import RUNNING
from statestore.errors import InvalidInput, Unavailable
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

SCRIPT = """
import os
from pyspark.sql import SparkSession
spark = SparkSession.builder.getOrCreate()
kafka = {{"kafka.bootstrap.servers": os.environ["BROKERS"]}}
records = spark.readStream.format("kafka").load(subscribe=os.environ["TOPIC"], startingOffsets="earliest", **kafka)
rows = records.selectExpr("bigint(string(value)) AS n").selectExpr("{n} AS n")
rows.writeStream.queryName("rows").start("{lake}/rows", checkpointLocation="{lake}/checkpoint").awaitTermination()
"""


@pytest.mark.timeout(900)
def test_a_revision_in_a_crash_loop_is_undone(settings, unique, tmp_path):
    def run(expression, *values):
        world.write("job.py", SCRIPT.format(n=expression, lake=tmp_path))
        world.deploy("--replace")
        world.send(*values)
        world.run_until_end()

    def numbers():
        return sorted(row["n"] for row in committed_rows(tmp_path / "rows"))

    def supervise():
        while not undone.wait(0.5):
            if world.registry.pipeline(unique).desired == RUNNING:
                with suppress(Unavailable, InvalidInput):
                    control.launch(*target)

    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        target, undone = (settings, world.registry, unique), threading.Event()
        run("n", "1")
        run("if(n < 3, n * 100, raise_error('bug'))", "2")
        world.send("3")
        with suppress(Unavailable):
            control.start(*target)
        supervisor = threading.Thread(target=supervise)
        supervisor.start()
        try:
            await_("a crash", lambda: world.registry.driver(unique).error, 300)
            assert [1, 200] == numbers()
            world.command("rewind", unique, "--before-revision", "2", "--revert", "--yes")
            await_("the replay", lambda: numbers() == [1, 2, 3])
        finally:
            undone.set()
            supervisor.join()
            control.stop(*target)
