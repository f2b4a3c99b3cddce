"""`deploy --preview` under an agent, and from Dagster. The journey `test_preview.py` has the sandbox on S3."""

import pytest

from ops.dagster.replacing import replace_pipeline
from ops.machine.environment import driver_environment
from tests.journeys.topics import latest, send, topic_names
from tests.support.agent import AgentWorld
from tests.support.feed import create_topic

SCRIPT = """
import os
from pyspark.sql import SparkSession, functions as F
kafka = {{"kafka.bootstrap.servers": "{brokers}"}}
spark = SparkSession.builder.getOrCreate()
records = spark.readStream.format("kafka").options(**kafka, subscribe="{name}", startingOffsets="earliest").load()
sums = records.groupBy("key").agg(F.sum(F.length("value") * int(os.environ["RATE"])).alias("n"){added})
sums = sums.selectExpr("key", "string({value}) AS value")
sums.writeStream.queryName("sums").outputMode("update").format("kafka").options(**kafka, topic="{name}-sums").start()
spark.streams.awaitAnyTermination()
"""


@pytest.fixture
def world(settings, tmp_path):
    shared = {"variables_key": "k" * 32, "snapshot_url": (tmp_path / "snapshots").as_uri(), "project_dir": tmp_path}
    world = AgentWorld(settings.model_copy(update=shared), tmp_path)
    yield world
    world.close()


def test_an_agent_gives_counts_and_columns_but_no_values(world, unique, monkeypatch):
    brokers, topic = world.settings.bootstrap_servers, f"{unique}-sums"

    def write(added="", value="n"):
        (world.folder / "job.py").write_text(SCRIPT.format(brokers=brokers, name=unique, added=added, value=value))

    def produce(total):
        send(brokers, unique, {"id": "private"}, key="id")
        return lambda: topic in topic_names(brokers) and latest(brokers, topic) == {"private": str(total)}

    write()
    create_topic(brokers, unique, 1)
    has_first = produce(17)
    world.start()
    deploy = ("deploy", "job.py", "-p", unique)
    world.command(*deploy, "--env", "RATE=1")
    world.command("start", unique)
    world.await_("the first sum", has_first)
    world.await_("the second sum", produce(34))
    preview = (*deploy, "--replace", "--preview", "--json")

    report = world.command(*preview, "--env", "RATE=3", code=1)
    (table,) = report["tables"]
    assert (0, 2, 2, ["value"]) == (table["same"], table["only_before"], table["only_after"], table["columns"])
    assert "private" not in str(report) and table["sums"] is None
    assert not any((world.home / "preview").iterdir())

    # Deploy rejects an added aggregate without --allow-differences.
    world.command("stop", unique)
    send(brokers, unique, {"id": "other"}, key="id")
    write(added=', F.count("*").alias("c")', value="n + c - c")
    (world.folder / "pipelines.toml").write_text(f'[{unique}]\nfile = "job.py"\nenv = {{RATE = "1"}}\n')
    for name, value in driver_environment(world.settings).items():
        monkeypatch.setenv(name, value)
    options = {"pipeline": unique, "dry_run": True, "compare_rows": True, "since": "2100-01-01"}
    run = replace_pipeline.execute_in_process({"ops": {"replace": {"config": options}}}, raise_on_error=False)
    text = run.failure_data_for_node("replace").user_failure_data.metadata["rows"].value
    assert text.startswith("```text\nDeploy would reject this change:") and "--allow-differences" in text
    assert "starts with empty state on both sides, because this code stores other state" in text
    assert "Verdict: not compared" in text
    assert 1 == world.registry.pipeline(unique).revision
