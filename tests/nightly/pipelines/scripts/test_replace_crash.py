"""`deploy --replace` of a script whose driver has died in the middle of a commit."""

import signal

import psutil
import pytest

from pipelines.metastore.deploy import deployed_stages, log_of
from statestore import failpoints
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

JOB = """
import os, sys
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.config("spark.sql.shuffle.partitions", 2).getOrCreate()
kafka, topic = {"kafka.bootstrap.servers": os.environ["BROKERS"]}, os.environ["TOPIC"]
words = (spark.readStream.format("kafka").load(**kafka, subscribe=topic, startingOffsets="earliest")
    .selectExpr("string(value) AS key"))
version = sys.argv[1]
other = words.writeStream.queryName("other").foreachBatch(lambda frame, _: print(version, frame.count(), file=open("other", "a")))
other.trigger(availableNow=True).start()WAIT
counts = words.groupBy("key").count().select("key", F.concat_ws(":", F.lit(version), "count").alias("value"))
counts.writeStream.queryName("counts").outputMode("update").start(format="kafka", **kafka, topic=topic + "-out").awaitTermination()
"""
WORDS = list("abcdefgh")


@pytest.fixture
def world(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    world.settings = world.settings.model_copy(update={"tasks": 2, "store_servers": 2})
    yield world
    world.close()


def crash_in_commit_and_replace(world, points):
    """One task commits the first batch of version 1. The other's server is killed with its transaction open."""
    world.deploy("--", "v1")
    world.send(*WORDS)
    failpoints.arm(points, "commit.delivered")
    # A batch that the driver computes itself would get a second attempt.
    once = {"ROLLFORWARD_BATCH_ATTEMPTS": "1", "ROLLFORWARD_SMALL_BATCH_RECORDS": "0"}
    world.run_until_end(code=1, ROLLFORWARD_FAILPOINTS=str(points), **once)
    (stage,) = deployed_stages(world.registry.pipeline(world.name))
    log = log_of(stage, world.settings)
    assert [log.position(task) is None for task in range(2)].count(True) == 1
    world.deploy("--replace", "--", "v2")
    world.send(*WORDS)


def require_exact_results(world):
    results = sorted((r.key.decode(), r.value.decode()) for r in world.records(f"{world.name}-out"))
    assert results == [(word, value) for word in WORDS for value in ("v1:1", "v2:2")]


def finishers(world):
    found = psutil.process_iter(["cmdline", "environ"])
    mine = (each for each in found if (each.info["environ"] or {}).get("ROLLFORWARD_HOME") == str(world.settings.home))
    return [each for each in mine if "pipelines.script_runtime.finisher:FinishWorker" in each.info["cmdline"]]


def test_the_previous_version_finishes_a_partly_committed_batch_and_nothing_more(world, points):
    world.write("job.py", JOB.replace("WAIT", ""))
    crash_in_commit_and_replace(world, points)
    other = world.folder / "other"
    other.write_text("")

    failpoints.arm(points, "earlier.spawned")
    world.run_until_end(code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
    await_("the child's exit", lambda: not finishers(world), 60)
    failpoints.arm(points, "earlier.finished")
    world.run_until_end(ROLLFORWARD_FAILPOINTS=str(points))
    assert not failpoints.is_armed(points, "earlier.finished")
    require_exact_results(world)
    assert {line.split()[0] for line in other.read_text().splitlines()} == {"v2"}


def test_the_batch_of_a_query_that_starts_after_a_wait_is_finished_too(world, points):
    world.write("job.py", JOB.replace("WAIT", ".awaitTermination()"))
    crash_in_commit_and_replace(world, points)
    world.run_until_end()
    require_exact_results(world)


COLUMNS = """
import os, sys
from pyspark.sql import SparkSession
words = (SparkSession.builder.getOrCreate().readStream.format("kafka")
    .load(**{"kafka.bootstrap.servers": os.environ["BROKERS"]}, subscribe=os.environ["TOPIC"], startingOffsets="earliest")
    .selectExpr("string(value) AS word").dropDuplicates().selectExpr("word", "upper(word) AS loud"))

def save(frame, batch_id):
    with open("rows", "a") as file:
        file.writelines(f"{frame.columns[0]}={row[0]}\\n" for row in frame.collect())

words.select(*sys.argv[1:]).writeStream.queryName("words").foreachBatch(save).start().awaitTermination()
"""


def die_before_delivery(world, points):
    world.write("job.py", COLUMNS)
    world.deploy("--", "word")
    world.send("a", "b")
    failpoints.arm(points, "delivery.before-write")
    world.run_until_end(code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
    # Otherwise the replacement would start a driver.
    world.command("stop", world.name)
    world.send("a", "c")


def test_undelivered_rows_are_computed_again_through_kills_of_the_new_driver(world, points):
    die_before_delivery(world, points)
    world.deploy("--replace", "--", "loud")
    for point in ("undelivered.built", "rewrite.between-stages", "rewrite.before-commit", "undelivered.rolled-back"):
        failpoints.arm(points, point)
        world.run_until_end(code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
    world.run_until_end()
    assert sorted((world.folder / "rows").read_text().split()) == ["loud=A", "loud=B", "loud=C"]


def test_undelivered_rows_that_are_kept_have_their_old_names(world, points):
    die_before_delivery(world, points)
    world.admin.trim(world.name, 0, before=1)
    assert "--keep-undelivered" in world.deploy("--replace", "--", "loud", code=1).stderr
    world.deploy("--replace", "--keep-undelivered", "--", "loud")
    world.run_until_end()
    assert sorted((world.folder / "rows").read_text().split()) == ["loud=C", "word=a", "word=b"]
