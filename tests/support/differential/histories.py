"""Generates what an operator does to a job, and what happens to it, from a seed."""

import random
from dataclasses import dataclass

from pyspark.sql import functions as F

from tests.support.differential.operated import AFTER_WRITE

# By name: the output modes, and the steps from the columns key, n and at to the columns key and n.
QUERIES = {
    "copy": (["append"], lambda rows: rows),
    "distinct": (["append"], lambda rows: rows.select("key", "n").dropDuplicates()),
    "sum": (["update", "complete"], lambda rows: rows.groupBy("key").agg(F.sum("n").alias("n"))),
    "window": (
        ["append"],
        lambda rows: (
            rows.withWatermark("at", "5 seconds")
            .groupBy("key", F.window("at", "10 seconds"))
            .agg(F.sum("n").alias("n"))
        ),
    ),
    "two stages": (
        ["update"],
        lambda rows: rows.select("key", "n").dropDuplicates().groupBy("key").agg(F.sum("n").alias("n")),
    ),
}
_FILTERS = ["true", "NOT n <=> 2", "NOT key <=> 'b'"]
_RESULTS = [
    ("key", "n"),
    ("md5(key) AS key_hash", "timestamp_millis(n) AS paid_at"),
    ("upper(key) AS key", "n * 100 AS n"),
    ("n", "key"),
    ("key", "string(n) AS n", "n + 1 AS next"),
    ("string(n) AS key",),
]
SINK_FAILS, GROWS, RECREATED = "the sink fails", "the topic grows", "the topic is recreated"
DELETIONS = {
    "the output is deleted": ("out",),
    "the checkpoint is deleted": ("checkpoint",),
    "both folders are deleted": ("out", "checkpoint"),
}
_EVENTS = {"": 14, GROWS: 5, RECREATED: 1, **dict(zip(DELETIONS, (3, 1, 1), strict=True))}


@dataclass(frozen=True)
class Version:
    query: str
    condition: str
    result: tuple

    def __call__(self, values):
        rows = values.select(F.from_json("v", "key string, n long, ms long").alias("r")).select("r.*")
        rows = rows.where(self.condition).withColumn("at", F.timestamp_millis("ms"))
        return QUERIES[self.query][1](rows).selectExpr("'a' AS part", *self.result)


@dataclass(frozen=True)
class Round:
    """In this order: an event, a deploy, new records, and a run. Its `fault` is `SINK_FAILS` or the failpoint of a kill."""

    event: str
    version: Version | None
    records: list
    fault: str


@dataclass(frozen=True)
class History:
    sink: str
    mode: str
    splits_triggers: bool
    rounds: list


def history_of(seed):
    chance = random.Random(seed)
    query = list(QUERIES)[seed % len(QUERIES)]
    mode = chance.choice(QUERIES[query][0])
    sinks = ["callback", "callback", "kafka"] + ["parquet", "parquet", "json"] * (mode == "append")
    # Release 0.4 put a query without state on the engine only with such a sink.
    sink = "parquet" if query == "copy" else chance.choice(sinks)
    results = [_RESULTS[0], *chance.sample(_RESULTS[1:], 2)]
    rounds = []
    for number, result in enumerate(results):
        is_open = bool(rounds and rounds[-1].fault)
        event = chance.choices(list(_EVENTS), list(_EVENTS.values()))[0] if rounds else ""
        changes = not rounds or chance.random() < (0.8 if is_open else 0.2)
        version = Version(query, chance.choice(_FILTERS), result) if changes else None
        fails = chance.random() < (0.3, 0.95, 0)[number]
        fault = chance.choice(_faults(query, sink, is_open)) if fails else ""
        rounds.append(Round(event, version, [_record(chance, number) for _ in range(6)], fault))
    return History(sink, mode, chance.random() < 0.4, rounds)


def _record(chance, number):
    """Some are late."""
    seconds = 100 + 20 * number + chance.randint(-25, 15)
    return {"key": chance.choice("abc"), "n": chance.randint(1, 4), "ms": 1000 * seconds}


def _faults(query, sink, is_open):
    """Those that hit the run's first trigger. One that `is_open` may have passed the first stage already."""
    early = [] if is_open else ["chain.between-stages", "driver.before-done-commit"]
    if sink == "kafka":
        return early if early and query == "two stages" else ["driver.planned"]
    return [SINK_FAILS, SINK_FAILS, SINK_FAILS, "delivery.before-write", AFTER_WRITE, *early]
