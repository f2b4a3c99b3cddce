"""What the restore points of a query with state on Spark cost.

    python -m tests.benchmarks.spark_state --provider rocksdb --keys 1000000
    python -m tests.benchmarks.spark_state --provider default --keys 100000

The job keeps a kilobyte of hexadecimal digits for each key. Once all keys have theirs, it works on a backlog in a Delta
table, and each batch replaces the values of 10,000 random keys. It runs with a point per minute, and then for three minutes
without points. The result is a line of JSON.
"""

import argparse
import json
import subprocess
import sys
import time

import pyarrow as pa
from deltalake import write_deltalake

from ops.drivers.driver_logs import driver_log
from ops.machine.environment import driver_environment, with_spark
from tests.benchmarks.replace_pause import NAME, own_stack
from tests.support.sinks import DELTA, DELTA_OPTIONS
from tests.support.spark_state import PROVIDERS
from tests.support.waiting import await_

ROWS_PER_BATCH, BACKLOG_FILES, INTERVAL_S = 10_000, 2_000, 60
WITHOUT_POINTS_S = 180
JOB = """
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.config(map={options}).getOrCreate()
steps = spark.readStream.format("delta").option("maxFilesPerTrigger", 1).load("{table}")
rows = steps.selectExpr("step", "first", "explode(sequence(0, size - 1)) AS n")
key = F.expr("coalesce(first + n, pmod(xxhash64(step, n), {keys}))")
digits = F.concat(*(F.sha2(F.concat_ws("-", "step", "n", F.lit(part)), 512) for part in range(8)))
values = rows.groupBy(key.alias("key")).agg(F.max(F.concat(F.lpad("step", 6, "0"), digits)).alias("value"))
values.writeStream.queryName("values").outputMode("update").format("noop").start().awaitTermination()
"""


def append(table, steps, firsts, size):
    rows = pa.table({"step": steps, "first": pa.array(firsts, pa.int64()), "size": [size] * len(steps)})
    write_deltalake(table, rows, mode="append", partition_by=["step"])


def rollforward(settings, *words, **changes):
    variables = driver_environment(with_spark(settings.model_copy(update=changes)))
    subprocess.run([sys.executable, "-m", "ops.cli.main", *words], env=variables, stdout=sys.stderr, check=True)


def rows_per_s(settings, registry, seconds, **changes):
    """The rate from the third batch of a new driver on."""

    def batch():
        return max(each.batch for each in registry.newest_batches(NAME))

    before = batch()
    rollforward(settings, "start", NAME, snapshot_on_stop=False, **changes)
    await_("three batches", lambda: batch() >= before + 3, 600)
    first, began = batch(), time.monotonic()
    time.sleep(seconds)
    rate = (batch() - first) * ROWS_PER_BATCH / (time.monotonic() - began)
    rollforward(settings, "stop", NAME)
    return rate


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--provider", choices=PROVIDERS, default="rocksdb")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--points", type=int, default=5)
    given = parser.parse_args()
    with own_stack() as (settings, registry):
        table, script = settings.home.parent / "steps", settings.home.parent / "job.py"
        script.write_text(JOB.format(options=DELTA_OPTIONS | PROVIDERS[given.provider], table=table, keys=given.keys))
        size = min(given.keys, 100_000)
        firsts = range(0, given.keys, size)
        append(table, list(range(len(firsts))), firsts, size)
        rollforward(settings, "deploy", script, "-p", NAME, "--packages", DELTA)
        rollforward(settings, "start", NAME, snapshot_interval_s=0)
        await_("all keys", lambda: registry.records(NAME) >= len(firsts), 3600)
        rollforward(settings, "stop", NAME)
        append(table, list(range(1000, 1000 + BACKLOG_FILES)), [None] * BACKLOG_FILES, ROWS_PER_BATCH)
        seconds = given.points * INTERVAL_S
        with_points = rows_per_s(settings, registry, seconds, snapshot_interval_s=INTERVAL_S)
        without = rows_per_s(settings, registry, WITHOUT_POINTS_S, snapshot_interval_s=0)
        assert max(each.batch for each in registry.newest_batches(NAME)) < BACKLOG_FILES, "the backlog has run out"
        lines = driver_log(settings, NAME).read_text().splitlines()
        copies = [json.loads(line) for line in lines if "copied Spark's state" in line]
    fields = ("seconds", "bytes", "uploaded_bytes", "uploaded_objects", "files")
    first, *later = ({name: each[name] for name in fields} for each in copies)
    rates = {"rows_per_s": round(with_points), "rows_per_s_without_points": round(without)}
    print(
        json.dumps({**vars(given), **rates, "ratio": round(with_points / without, 2), "first": first, "later": later})
    )


if __name__ == "__main__":
    main()
