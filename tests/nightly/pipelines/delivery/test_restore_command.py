"""A command checks and restores a sink with the Spark session of the stored script."""

from contextlib import closing
from functools import partial
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from ops.machine.environment import driver_environment, with_jars, with_spark
from ops.machine.jvm_output import filtered_child
from pipelines.metastore.registry import Registry
from pipelines.script_runtime.undo_process import UndoWorker
from pipelines.undo.calls import RestoreTable
from pipelines.undo.sinks import check_sink
from statestore.errors import InvalidInput, Unavailable
from tests.support.delivery.restores import mark_between_batches, setting_of
from tests.support.scripts import ScriptWorld

ROOT = Path(__file__).parents[4]
SCRIPT = """
import os
from pyspark.sql import SparkSession

spark = SparkSession.builder.config("spark.shop.topic", os.environ["TOPIC"]).getOrCreate()
source = {"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": os.environ["TOPIC"]}
rows = spark.readStream.format("kafka").load(**source).selectExpr("bigint(string(value)) AS n")
rows.dropDuplicates().writeStream.queryName("once").start("out", checkpointLocation="checkpoint").awaitTermination()
"""


class CallingWorker(UndoWorker):
    def call(self, query, function, *arguments):
        with self.session._answering(query):
            return function(self.session._found(query), *arguments)


def checked(found, mark):
    with closing(Registry(found.settings.metastore)) as registry:
        return check_sink(found, registry, mark)


def test_the_scripts_session_restores_its_sink_and_no_earlier_one(settings, unique, tmp_path):
    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        world.write("job.py", SCRIPT)
        world.deploy()
        row = world.registry.pipeline(unique)
        arguments, environment = (row, with_jars(with_spark(settings), row), None), driver_environment(settings)
        with filtered_child(f"{__name__}:CallingWorker", arguments, {**environment, "PYTHONPATH": str(ROOT)}) as child:
            child.result()
            call = partial(child.call, "call", "once")
            assert unique == call(setting_of, "spark.shop.topic")
            with pytest.raises(Unavailable, match=r"spark\.shop\.missing"):
                call(setting_of, "spark.shop.missing")
            mark = call(mark_between_batches)
            with pytest.raises(InvalidInput, match="no longer lists"):
                call(checked, {**mark, "digest": "of another log"})
            moved = call(checked, {**mark, "url": "file:/lake/earlier"})
            assert moved.needs_allow_repeats and "file:/lake/earlier" in moved.warnings[0]
            assert call(checked, mark).removes_rows
            step = RestoreTable(mark["url"], mark, "one", ())
            assert "out/_rollforward/removed/" in child.call("session.restore", "once", step)
        assert [1] == pq.read_table(world.folder / "out")["n"].to_pylist()
