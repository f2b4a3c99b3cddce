"""How long `rollforward export-state` takes, and how much memory its processes need.

    python -m tests.benchmarks.spark_export --keys 500000 5000000

The pipeline has a count and a sum for each key, and the checkpoint gets 16 partitions. The job makes 1,000 keys of each
record, and its state grows from one size to the next. Each result is a line of JSON.
"""

import argparse
import json
import subprocess
import sys
import time

import pyarrow as pa

from ops.machine.environment import driver_environment, with_spark
from statestore.columnar.columns import RECORDS
from tests.benchmarks import topics
from tests.benchmarks.replace_pause import own_stack
from tests.benchmarks.spark_import import KEYS_PER_RECORD, SOURCE, peaks_mib

JOB = f"""
import os
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.config("spark.sql.shuffle.partitions", 16).getOrCreate()
kafka = {{"kafka.bootstrap.servers": os.environ["BROKERS"], "subscribe": "{SOURCE}", "startingOffsets": "earliest"}}
records = spark.readStream.format("kafka").load(**kafka, maxOffsetsPerTrigger=1000)
rows = records.selectExpr("value", "explode(sequence(1, {KEYS_PER_RECORD})) AS n")
totals = rows.groupBy(F.expr("concat('key-', string(value), '-', n)")).agg(F.count("*"), F.sum("n").alias("total"))
writer = totals.where("total < 0").writeStream.outputMode("update").format("noop").trigger(availableNow=True)
writer.start().awaitTermination()
"""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, nargs="+", default=[500_000, 5_000_000])
    program, sent = [sys.executable, "-m", "ops.cli.main"], 0
    with own_stack() as (settings, _):
        variables = {**driver_environment(with_spark(settings)), "BROKERS": settings.bootstrap_servers}
        (script := settings.home.parent / "job.py").write_text(JOB)
        topics.create(settings.bootstrap_servers, SOURCE)
        subprocess.run([*program, "deploy", script, "-p", "totals"], env=variables, stdout=sys.stderr, check=True)
        for keys in sorted(parser.parse_args().keys):
            numbers = [b"%08d" % number for number in range(sent, keys // KEYS_PER_RECORD)]
            sent += len(numbers)
            rows = pa.record_batch([numbers, numbers, [int(time.time() * 1000)] * len(numbers)], schema=RECORDS)
            topics.produce(settings.bootstrap_servers, SOURCE, [rows])
            subprocess.run([*program, "run", "totals", "--until-end"], env=variables, stdout=sys.stderr, check=True)
            words = ["export-state", "totals", "--to", script.with_name(f"checkpoint-{keys}"), "--json"]
            started = time.monotonic()
            command = subprocess.Popen([*program, *words], env=variables, stdout=subprocess.PIPE)
            peaks, seconds = peaks_mib(command), time.monotonic() - started
            assert json.loads(command.communicate()[0])["entries"] == sent * KEYS_PER_RECORD
            peaks["command"] = peaks.pop("deploy")
            print(json.dumps({"keys": keys, "seconds": round(seconds, 1), "peak_mib": peaks}), flush=True)


if __name__ == "__main__":
    main()
