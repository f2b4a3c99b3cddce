"""A deployed script's poison records and state, as the command line shows them."""

import json

import pytest

from pipelines.names import dead_letter_topic
from tests.support.scripts import ScriptWorld

JOB = """
import os
from pyspark.sql import SparkSession, functions as F

class Unknown(Exception):
    pass

def checked(word):
    if word == "bad":
        raise Unknown(word)
    return word

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"]}
words = spark.readStream.format("kafka").options(**kafka, subscribe=os.environ["TOPIC"], startingOffsets="earliest").load()
counts = words.groupBy(F.udf(checked)(F.col("value").cast("string")).alias("key")).agg(F.count("*").alias("n"))
(counts.select("key", F.col("n").cast("string").alias("value")).writeStream.format("kafka").queryName("counts")
    .options(**kafka, topic=os.environ["TOPIC"] + "-counts").outputMode("update").start().awaitTermination())
"""


@pytest.mark.full
def test_a_failing_udf_makes_a_dead_letter_and_the_other_records_can_be_queried(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    try:
        world.write("job.py", JOB)
        world.send("a", "bad", "a", "b")
        world.deploy()
        world.run_until_end()
        (letter,) = world.records(dead_letter_topic(unique))
        assert b"bad" == letter.value
        assert b"Unknown: bad (traceback: job.py:10 in checked)" in dict(letter.headers)["reason"]

        def rows(*words):
            found = map(json.loads, world.command("query", "counts", "--json", *words).stdout.splitlines())
            return sorted((row["key"]["key"], *row["value"].values()) for row in found)

        assert [("a", 2), ("b", 1)] == rows("--all") == rows("--all", "--at-batch", "0")
        assert [("b", 1)] == rows("--key", "b")
    finally:
        world.close()
