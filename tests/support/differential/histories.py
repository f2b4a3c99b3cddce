"""Generates what an operator does to a job, and what happens to it, from a seed."""

import random
from dataclasses import dataclass, replace

from pyspark.sql import functions as F

from tests.support.differential.operated import AFTER_WRITE


def _total(groups, *others):
    return groups.agg(F.sum("n").alias("n"), *others)


def _windows(rows):
    return _total(rows.withWatermark("at", "5 seconds").groupBy("key", F.window("at", "10 seconds")))


def _paid(rows):
    orders = rows.where("kind != 'payment'").select("key", "n", "kind")
    payments = rows.where("kind = 'payment'").select("key", F.col("n").alias("amount"))
    return orders.join(payments, "key").where("NOT (kind = 'test' OR amount = 1)")


# By name: the output modes, and the steps from the columns key, kind, n and at to the columns key and n.
_PLAIN = {
    "copy": (["append"], lambda rows: rows),
    "distinct": (["append"], lambda rows: rows.select("key", "n").dropDuplicates()),
    "sum": (["update", "complete"], lambda rows: _total(rows.groupBy("key"))),
    "window": (["append"], _windows),
    "two stages": (["update"], lambda rows: _total(rows.select("key", "n").dropDuplicates().groupBy("key"))),
}
# Spark's optimizer moves the filters of these before their operators, or removes columns from their state.
_REWRITTEN = {
    "filtered distinct": (["append"], lambda rows: rows.dropDuplicates(["key", "n"]).where("key != 'c'")),
    "filtered alias": (
        ["update", "complete"],
        lambda rows: _total(rows.groupBy(F.col("key").alias("k"))).where("k != 'c'").withColumnRenamed("k", "key"),
    ),
    "repeated key": (["update", "complete"], lambda rows: _total(rows.groupBy("key", F.col("key").alias("k")))),
    "unused aggregate": (["update", "complete"], lambda rows: _total(rows.groupBy("key"), F.max("at"))),
    "filtered window": (["append", "update"], lambda rows: _windows(rows).where("key != 'c'")),
    "filtered join": (["append"], lambda rows: _paid(rows).selectExpr("concat(key, kind) AS key", "n + amount AS n")),
    "pruned join": (["append"], _paid),
}
QUERIES = _PLAIN | _REWRITTEN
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
_EVENTS = {"": 6, GROWS: 2, "the output is deleted": 1}
# The events that must stop a query on the engine, each with what the error says.
STOPS = {
    RECREATED: "recreated",
    **{event: "checkpoint was deleted" for event, folders in DELETIONS.items() if "checkpoint" in folders},
}
NEW_CODE, NEW_VARIABLE, RESTART = "new code", "a replace with a new variable", "a restart with a new variable"
# Where each round runs: on Rollforward or on stock Spark. A change of place is an export or an import.
_ROUTES = {"RRR": 4, "SRR": 2, "RRS": 2, "RRRS": 2, "SRRS": 1, "RSRR": 1}
# A number that only a version that `parses_commas` accepts.
WITH_COMMA = "1,000"


@dataclass(frozen=True)
class Version:
    """Spark has no dead letters, so its version `skips_bad` records instead."""

    query: str
    condition: str
    result: tuple
    parses_commas: bool
    skips_bad: bool = False

    def __call__(self, values):
        rows = values.select(F.from_json("v", "key string, kind string, n string, ms long").alias("r")).select("r.*")
        if self.parses_commas:
            rows = rows.withColumn("n", F.expr("CAST(replace(n, ',', '') AS LONG)"))
        elif self.skips_bad:
            rows = rows.where(f"NOT n <=> '{WITH_COMMA}'").withColumn("n", F.expr("try_cast(n AS LONG)"))
        else:
            rows = rows.withColumn("n", F.expr("CAST(n AS LONG)"))
        rows = rows.where(self.condition).withColumn("at", F.timestamp_millis("ms"))
        return QUERIES[self.query][1](rows).selectExpr("'a' AS part", *self.result)


@dataclass(frozen=True)
class Round:
    """In this order: a move to or from Spark, an event, a `change` to the `version`, new records, a run, and a replay.

    The run's `fault` is `SINK_FAILS` or the failpoint of a kill. With `storage_fails`, the snapshots are unreachable at
    the first attempt of the export or the run.
    """

    on_spark: bool
    event: str
    change: str
    version: Version
    records: list
    fault: str
    storage_fails: bool
    replays: bool


@dataclass(frozen=True)
class BadDeploy:
    """A version with a bug runs once on each list of `records`, and is then replaced and rewound.

    Its last run has the `fault`.
    """

    records: list
    fault: str


@dataclass(frozen=True)
class History:
    """With `has_backlog`, the engine splits each trigger, and a query on Spark's checkpoint uses Arrow."""

    sink: str
    mode: str
    on_engine: bool
    has_backlog: bool
    is_compacted: bool
    rounds: list
    bad_deploy: BadDeploy | None = None

    @property
    def is_rewritten(self):
        return self.rounds[0].version.query in _REWRITTEN

    @property
    def changes_key(self):
        """Whether a version computes the state's key in another way, which a replacement must not do."""
        is_keyed_by_n = self.rounds[0].version.query in ("distinct", "two stages", "filtered distinct")
        return is_keyed_by_n and any(each.version.parses_commas for each in self.rounds)


def history_of(seed):
    chance = random.Random(seed)
    query = list(QUERIES)[seed % len(QUERIES)]
    mode = chance.choice(QUERIES[query][0])
    sink = chance.choice(["kafka"] + ["callback"] * 4 + ["parquet", "parquet", "json"] * (mode == "append"))
    on_engine = query != "copy" or sink == "kafka"
    has_letters = on_engine and chance.random() < 0.7
    route = _weighted(chance, _ROUTES)
    rounds = []
    for number, result in enumerate([_RESULTS[0], *chance.sample(_RESULTS[1:], len(route) - 1)]):
        is_here, stays = route[number] == "R", route[number : number + 2] == "RR"
        is_open = bool(rounds and rounds[-1].fault)
        event = _weighted(chance, _EVENTS) if rounds else ""
        change = chance.choice([NEW_CODE, NEW_VARIABLE, RESTART]) if rounds else NEW_CODE
        version = Version(query, chance.choice(_FILTERS), result, bool(rounds) and chance.random() < 0.5)
        if rounds and chance.random() > (0.85 if is_open else 0.2):
            change, version = "", rounds[-1].version
        records = [_record(chance, number) for _ in range(6)]
        if has_letters and stays:
            # No filter excludes it.
            records[chance.randrange(6)] |= {"key": "a", "kind": "order", "n": WITH_COMMA}
        fails = stays and chance.random() < (0.3 if route[number : number + 3] == "RRR" else 0.95)
        fault = chance.choice(_faults(query, sink, is_open)) if fails else ""
        storage_fails = on_engine and bool(rounds) and (is_open or not is_here) and chance.random() < 0.4
        replays = has_letters and is_here and not fault and (not stays or chance.random() < 0.5)
        rounds.append(Round(not is_here, event, change, version, records, fault, storage_fails, replays))
    if on_engine and route.endswith("R") and chance.random() < 0.2:
        rounds.append(replace(rounds[-1], event=chance.choice(list(STOPS)), change=""))
    history = History(sink, mode, on_engine, chance.random() < 0.4, on_engine and chance.random() < 0.5, rounds)
    # Once the log of its file sink was deleted, Spark itself fails at the tenth batch, where it compacts that log.
    has_lost_log = sink in ("parquet", "json") and any(each.event in DELETIONS for each in rounds)
    if on_engine and route.endswith("R") and not has_lost_log and chance.random() < 0.7:
        runs = [[_record(chance, len(rounds) + number) for _ in range(6)] for number in range(2)]
        fault = chance.choice(["", chance.choice(_faults(query, sink, is_open=False))])
        return replace(history, bad_deploy=BadDeploy(runs, fault))
    return history


def _weighted(chance, weights):
    return chance.choices(list(weights), list(weights.values()))[0]


def _record(chance, number):
    """Some are late."""
    seconds = 100 + 20 * number + chance.randint(-25, 15)
    kind = chance.choice(["order", "order", "test", "payment", "payment"])
    return {"key": chance.choice("aabc"), "kind": kind, "n": str(chance.randint(1, 4)), "ms": 1000 * seconds}


def _faults(query, sink, is_open):
    """Those that hit the run's first trigger. One that `is_open` may have passed the first stage already."""
    early = [] if is_open else ["chain.between-stages", "driver.before-done-commit"]
    if sink == "kafka":
        return early if early and query == "two stages" else ["driver.planned"]
    return [SINK_FAILS, SINK_FAILS, SINK_FAILS, "delivery.before-write", AFTER_WRITE, *early]
