"""How long `rollforward deploy --start-from state` takes, and how much memory its processes need.

    python -m tests.benchmarks.spark_import --keys 10000000 --folder /tmp/spark-import

Spark writes a count and a sum for each key to RocksDB, in 16 partitions. The checkpoint stays in the folder for later runs.
The job makes 1,000 keys of each record, so that writing it is quick. The result is a line of JSON.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pyarrow as pa

from ops.machine.environment import driver_environment, script_jars, with_spark
from statestore.columnar.columns import RECORDS
from tests.benchmarks import topics
from tests.benchmarks.replace_pause import own_stack

SOURCE, KEYS_PER_RECORD = "events", 1_000
JOB = f"""
import os, sys
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.config("spark.sql.shuffle.partitions", 16).getOrCreate()
provider = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
spark.conf.set("spark.sql.streaming.stateStore.providerClass", provider)
kafka = {{"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": "{SOURCE}", "startingOffsets": "earliest"}}
rows = spark.readStream.format("kafka").load(**kafka).selectExpr("value", "explode(sequence(1, {KEYS_PER_RECORD})) AS n")
totals = rows.groupBy(F.expr("concat('key-', string(value), '-', n)")).agg(F.count("*"), F.sum("n"))
writer = totals.writeStream.outputMode("update").format("noop").trigger(availableNow=True)
writer.start(checkpointLocation=sys.argv[1]).awaitTermination()
"""


def peaks_mib(command):
    """Wait for the command. Returns the largest resident memory that it, the script's process and the JVM have had."""
    peaks, deploy = {"deploy": 0, "script": 0, "jvm": 0}, psutil.Process(command.pid)
    while command.poll() is None:
        try:
            for each in [deploy, *deploy.children(recursive=True)]:
                name = "deploy" if each == deploy else "jvm" if each.name() == "java" else "script"
                peaks[name] = max(peaks[name], each.memory_info().rss >> 20)
        except psutil.NoSuchProcess:
            continue
        time.sleep(0.5)
    return peaks


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--only-write", action="store_true", help="end once Spark has written the checkpoint")
    arguments = parser.parse_args()
    records, folder = arguments.keys // KEYS_PER_RECORD, arguments.folder.resolve()
    script, checkpoint = folder / "job.py", folder / f"checkpoint-{records}"
    folder.mkdir(parents=True, exist_ok=True)
    script.write_text(JOB)
    with own_stack() as (settings, _):
        # The same keys give the same offsets on every new broker.
        numbers = [b"%08d" % number for number in range(records)]
        topics.create(settings.bootstrap_servers, SOURCE)
        rows = pa.record_batch([numbers, numbers, [int(time.time() * 1000)] * records], schema=RECORDS)
        topics.produce(settings.bootstrap_servers, SOURCE, [rows])
        variables = {**driver_environment(with_spark(settings)), "BROKERS": settings.bootstrap_servers}
        if not (checkpoint / "commits" / "0").exists():
            options = f"--jars {','.join(map(str, script_jars()))} pyspark-shell"
            environment = {**os.environ, **variables, "PYSPARK_SUBMIT_ARGS": options}
            subprocess.run([sys.executable, script, checkpoint], env=environment, check=True)
        if arguments.only_write:
            return
        words = ["deploy", script, "-p", "imported", "--start-from", "state", "--json", "--", checkpoint]
        started, before = time.monotonic(), os.times()
        command = subprocess.Popen(
            [sys.executable, "-m", "ops.cli.main", *words], env=variables, stdout=subprocess.PIPE
        )
        peaks, seconds = peaks_mib(command), time.monotonic() - started
        (imported,) = json.loads(command.communicate()[0])["imported"]
        assert imported["entries"] == records * KEYS_PER_RECORD
        cpu_s = sum(os.times()[2:4]) - sum(before[2:4])
        print(
            json.dumps(
                {"keys": imported["entries"], "seconds": round(seconds, 1), "cpu_s": round(cpu_s), "peak_mib": peaks}
            )
        )


if __name__ == "__main__":
    main()
