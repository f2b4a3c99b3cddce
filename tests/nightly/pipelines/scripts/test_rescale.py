"""`rollforward rescale` of a deployed script."""

import json
import signal

import pytest

from pipelines.metastore.deploy import deployed_stages
from statestore import failpoints
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

START = """
import json, os, sys
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.getOrCreate()
kafka, topic = {"kafka.bootstrap.servers": os.environ["BROKERS"]}, os.environ["TOPIC"]
events = (spark.readStream.format("kafka").load(**kafka, subscribe=topic, startingOffsets="earliest")
    .selectExpr("inline(array(from_json(string(value), 'id long, word string, ts timestamp')))"))

def save(frame, number):
    rows = sorted(map(list, frame.collect()))
    with open("batches", "a") as file:
        print(json.dumps([number, rows]), file=file)
"""
RUNNING = """
counts = events.dropDuplicates(["id"]).groupBy("word").count()
counts.writeStream.queryName("words").outputMode("update").foreachBatch(save).start()
hours = (events.withWatermark("ts", "1 minute").dropDuplicates(["id", "ts"]).groupBy(F.window("ts", "1 hour"), "word").count()
    .select(F.to_json(F.struct(F.col("window.start").alias("hour"), "word", "count")).alias("value")))
hours.writeStream.queryName("hours").start(format="kafka", **kafka, topic=topic + "-hours")
spark.streams.awaitAnyTermination()
"""
UNIQUE = """
events.dropDuplicates(["id"]).select("id").writeStream.queryName("ids").foreachBatch(save).start().awaitTermination()
"""
WORDS = list("abcdefghijkl")


@pytest.fixture
def world(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    world.settings = world.settings.model_copy(update={"tasks": 4})
    yield world
    world.close()


def events(*rounds, hour=0):
    """A record for each word and round. Sending a round again repeats its ids."""
    return [
        json.dumps({"id": 100 * number + at, "word": word, "ts": f"2026-01-01T{hour:02}:30:00Z"})
        for number in rounds
        for at, word in enumerate(WORDS)
    ]


def batches(world):
    file = world.folder / "batches"
    return [json.loads(line) for line in (file.read_text() if file.exists() else "").split("\n")[:-1]]


def rescale(world, tasks, **options):
    return world.command("rescale", world.name, "--tasks", str(tasks), "--json", **options)


def tasks_of(world, name=None):
    return {each.stage.name: each.stage.tasks for each in deployed_stages(world.registry.pipeline(name or world.name))}


def test_a_running_script_continues_exactly_with_other_numbers_of_tasks(world, points):
    def count_up_to(count):
        world.send(*events(*range(count)))
        await_(f"the count {count}", lambda: [[word, count] for word in WORDS] in [rows for _, rows in batches(world)])

    world.write("job.py", START + RUNNING)
    world.deploy()
    world.command("start", world.name)
    count_up_to(1)
    rescale(world, 7)
    assert {"words": 7, "words-s2": 7, "words-delivery": 1, "hours": 7, "hours-s2": 7} == tasks_of(world)
    count_up_to(2)

    failpoints.arm(points, "generation.retired", passes=1)
    rescale(world, 2, code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
    assert 7 == tasks_of(world)["words"]
    rescale(world, 2)
    assert {"words": 2, "words-s2": 2, "words-delivery": 1, "hours": 2, "hours-s2": 2} == tasks_of(world)
    count_up_to(3)
    world.send(*events(9, hour=2))
    await_("the closed hour", lambda: len(world.records(f"{world.name}-hours")) >= len(WORDS))
    await_("the last counts", lambda: [[word, 4] for word in WORDS] in [rows for _, rows in batches(world)])

    hours = sorted(tuple(json.loads(each.value).values())[1:] for each in world.records(f"{world.name}-hours"))
    assert [(word, 3) for word in WORDS] == hours
    numbers, results = zip(*batches(world), strict=True)
    assert list(range(len(numbers))) == list(numbers)
    assert [[[word, count] for word in WORDS] for count in (1, 2, 3, 4)] == [rows for rows in results if rows]

    # The setting `tasks` is still 4.
    before = world.registry.pipeline(world.name)
    world.deploy()
    after = world.registry.pipeline(world.name)
    assert (before.revision, before.queries, 2) == (after.revision, after.queries, after.script["tasks"])
    hour = ("--from", "2026-01-01T00:00", "--to", "2026-01-01T01:00")
    world.command("backfill", world.name, "--query", "hours", *hour, "--into", f"{world.name}-again")
    again = sorted(tuple(json.loads(each.value).values())[1:] for each in world.records(f"{world.name}-again"))
    assert hours == again


def rescale_within_a_trigger(world, points):
    """The rows of its first batches wait in partitions of the internal topic that no task writes afterwards."""
    world.settings = world.settings.model_copy(update={"max_records_per_batch": 24})
    world.write("job.py", START + UNIQUE)
    world.deploy("--", "v1")
    world.send(*events(0, 1, 2, 0, 1, 3))
    # Both stages have finished the trigger's first batch.
    failpoints.arm(points, "driver.before-plan", passes=2)
    world.run_until_end(code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
    assert [] == batches(world)
    world.command("stop", world.name)
    rescale(world, 7)
    rescale(world, 2)


def require_whole_trigger(world):
    assert [[0, [[100 * number + at] for number in range(4) for at in range(len(WORDS))]]] == batches(world)


def test_a_replacement_keeps_the_tasks_and_computes_a_rescaled_first_trigger_again(world, points):
    rescale_within_a_trigger(world, points)
    world.deploy("--replace", "--", "v2")
    assert {"ids": 2, "ids-delivery": 1} == tasks_of(world)
    refused = rescale(world, 3, code=1)
    assert "previous version" in refused.stdout + refused.stderr

    assert "will recompute the rows that the sink has not received" in world.run_until_end().stderr
    require_whole_trigger(world)


def test_a_trigger_that_began_with_more_tasks_reaches_the_sink_whole(world, points):
    rescale_within_a_trigger(world, points)
    world.run_until_end()
    require_whole_trigger(world)

    clone = f"{world.name}c"
    world.command("clone", world.name, "--as", clone, "--stopped", "--allow-custom-writes")
    world.send(*events(3, 4))
    world.command("run", clone, "--until-end")
    assert {"ids": 2, "ids-delivery": 1} == tasks_of(world, clone)
    assert [[400 + at] for at in range(len(WORDS))] == batches(world)[-1][1]
