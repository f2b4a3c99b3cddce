"""Generates queries with a watermark on an alias, a struct's field or a window, and with filters around it."""

import random

from tests.support.pyspark_jobs.oracle import order

_HEAD = """
from pyspark.sql import functions as F
from shop import orders, regions, save, spark

def plain(topic="orders"):
    return orders(topic).select("id", "shop", "user", "qty", "ts")
"""
# The step that makes the event time, the argument of `withWatermark`, and the expression by which later steps read it.
# Spark accepts a struct's field only once it is a column.
_TIMES = [
    ("", "ts", "ts"),
    ('.withColumnRenamed("ts", "at")', "at", "at"),
    ('.withColumn("at", F.col("ts"))', "at", "at"),
    ('.withColumn("at", F.col("ts"))', "at", "ts"),
    ('.withColumn("at", F.expr("ts + INTERVAL 1 MINUTE"))', "at", "at"),
    ('.alias("o")', "o.ts", "o.ts"),
    ('.withColumn("e", F.struct(F.col("ts").alias("at"), "qty")).selectExpr("*", "e.at")', "at", "e.at"),
    ('.withColumn("e", F.struct(F.struct("ts").alias("f"))).withColumn("ts", F.col("e.f.ts"))', "ts", "ts"),
    ('.withColumn("e", F.struct("ts", "qty")).select("*", F.col("e.ts").alias("at"))', "at", "at"),
    ('.withColumn("w", F.window("ts", "5 minutes"))', "w", "w"),
    ('.withColumn("w", F.window("ts", "5 minutes")).select("*", "w.end")', "end", "end"),
    ('.withColumn("w", F.window("ts", "10 minutes", "5 minutes")).withColumn("at", F.window_time("w"))', "at", "at"),
]
# How the event time is passed on after the watermark. The optimizer reduces them all to the column.
_COPIES = ["{}", "{}", "{}", "{}", "CAST({} AS timestamp)", "if(true, {}, NULL)", "named_struct('a', {}).a"]
# The output mode and the steps of each operator. All results have `user` and a number `n`.
_OPERATORS = [
    ("append", '.dropDuplicates(["id", "t"]).withColumn("n", F.col("id"))'),
    ("append", '.dropDuplicates(["id"]).withColumn("n", F.col("id"))'),
    ("append", '.dropDuplicates(["id"]).selectExpr("user", "if(true, id, hash(t)) AS n")'),
    ("update", '.groupBy("user", "t").agg(F.sum("id").alias("n"))'),
    ("update", '.groupBy("user", F.window("t", "5 minutes")).agg(F.sum("id").alias("n"))'),
    ("update", '.groupBy("user", F.window("t", "10 minutes", "5 minutes")).agg(F.sum("id").alias("n"))'),
    ("append", '.join(plain("returns").selectExpr("shop", "id AS n"), "shop")'),
]
# Spark accepts these only if `t` is a timestamp that has kept its watermark.
_TIMED_OPERATORS = [
    ("append", '.groupBy("user", F.window("t", "5 minutes")).agg(F.sum("id").alias("n"))'),
    ("append", '.groupBy("user", F.session_window("t", "5 minutes")).agg(F.sum("id").alias("n"))'),
    ("append", '.dropDuplicatesWithinWatermark(["id"]).withColumn("n", F.col("id"))'),
]
# `{}` is a condition that no row meets, and that cannot move before the watermark.
_CONDITIONS = [
    "user <> 'bot'",
    "user IS NOT NULL",
    "upper(user) IN ('ANN', 'BO')",
    "user BETWEEN 'a' AND 'bo'",
    "user <> 'bot' AND NOT {}",
    "user <> 'bot' OR {}",
    "NOT (user = 'bot' OR {})",
    "NOT (user IS NULL OR {})",
    "if(user = 'bot', false, NOT {})",
    "(user = 'ann' AND NOT {0}) OR (user = 'bo' AND NOT {0})",
]
_STATIC_JOINS = ['.join(regions(), "shop")', '.join(regions(), "shop", "semi")', '.join(regions(), "shop", "left")']


def script_of(mode, result):
    return f"{_HEAD}\n({result}).writeStream.outputMode('{mode}').foreachBatch(save).start()\n"


def generated_query(number, seed):
    """The output mode and the expression of a query. Successive numbers go through all kinds of event time."""
    chance = random.Random(f"{seed}/{number}")

    def sometimes(share, steps):
        return chance.choice(steps) if chance.random() < share else ""

    def filtered(never):
        return sometimes(0.45, [f'.where("{each.format(never)}")' for each in _CONDITIONS])

    step, marked, read = _TIMES[number % len(_TIMES)]
    copy = "{}" if read == "w" else chance.choice(_COPIES)
    is_timed = copy == "{}" and marked == read and read != "w"
    mode, operator = chance.choice(_OPERATORS + _TIMED_OPERATORS * is_timed)
    steps = [
        "plain()",
        sometimes(0.15, [*_STATIC_JOINS, '.union(plain("returns").selectExpr("id + 100", "* EXCEPT (id)"))']),
        step,
        filtered("qty > 9"),
        f'.withWatermark("{marked}", "2 minutes")',
        f'.selectExpr("id", "shop", "user", "{copy.format(read)} AS t")',
        filtered("hash(t) = 0"),
        sometimes(0.15, _STATIC_JOINS),
        operator,
        filtered("n < 0"),
    ]
    return mode, "\n".join(filter(None, steps))


def waves():
    """Two triggers. The first one's newest rows are those that filters remove, and the second has a row behind each."""
    first = [("ann", "oslo"), ("bo", "oslo"), ("ann", "nowhere"), ("ann", None), ("bot", "oslo"), (None, "oslo")]
    early = [order(at, 20 * at + 20, user=user, shop=shop, qty=1) for at, (user, shop) in enumerate(first)]
    late = [order(10 + at, 20 * at, user="ann", shop="oslo", qty=1) for at in range(9)]
    return [[[*early, order(30, 1, "returns", user="bo", shop="oslo", qty=1)]], [late]]
