"""A script that catches its own errors is not shown as healthy."""

from contextlib import closing

from ops.drivers.control import driver_log
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from tests.support.ops.status_views import views
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

SCRIPT = """\
import os
from contextlib import suppress
from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession

os.environ["SHOP_API_KEY"] = "-".join(["hidden", "loaded"])

def post(name, api_key):
    if os.path.exists(f"{folder}/{{name}}-down"):
        raise PermissionError("401 for " + os.environ["SHOP_API_KEY"])

def start(name):
    def save(batch, batch_id):
        shops = [row.shop for row in batch.collect()]
        if shops:
            post(name, api_key="hidden-literal")
        if "last" in shops:
            with suppress(Exception):
                batch.write.mode("append").parquet("{folder}/job.py/out")
            ended.add(name)
    return frames[name].writeStream.foreachBatch(save).start(queryName=name, checkpointLocation=name)

spark = SparkSession.builder.getOrCreate()
options = {{"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": os.environ["TOPIC"]}}
rows = spark.readStream.format("kafka").load(**options, startingOffsets="earliest").selectExpr("string(value) AS shop")
frames, ended = {{"plain": rows, "unique": rows.dropDuplicates()}}, set()
queries = {{name: start(name) for name in frames}}
while len(ended) < 2:
    for name in frames:
        try:
            queries[name].awaitTermination(1)
        except StreamingQueryException:
            queries[name] = start(name)
for query in queries.values():
    query.processAllAvailable()
    query.stop()
"""


def test_a_script_that_restarts_its_queries_and_ends_after_a_failed_write(settings, unique, tmp_path):
    def verdict():
        return verdicts(settings, world.registry)[unique]

    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        world.write("job.py", SCRIPT.format(folder=world.folder))
        world.deploy()
        world.command("start", unique)
        assert 2 == len({query["engine"] for query in world.registry.pipeline(unique).script["queries"]})
        for query in ("plain", "unique"):
            world.write(f"{query}-down", "")
            world.send(query)
            await_("the failure", lambda query=query: f"The script restarts query {query}" in verdict().cause, 120)
            assert Health.FAILING is verdict().health
            for view in views(settings, world.registry, unique):
                assert f"query {query}, job.py:" in view and "job.py:10 in post" in view
                assert "PermissionError: 401 for ***" in view and "hidden-" not in view
            (world.folder / f"{query}-down").unlink()
            await_("health", lambda: verdict().health is Health.OK, 120)

        world.send("last")
        await_("the end", lambda: verdict().state == "finished", 120)
        assert "Finished, a write failed" == verdict().headline
        assert "job.py/out" in verdict().cause
        log = driver_log(settings, unique).read_text()
        assert "Query plain has failed in Spark" in log
        assert [] == [line for line in log.splitlines() if "hidden-" in line]
