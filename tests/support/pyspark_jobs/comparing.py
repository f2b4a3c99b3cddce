"""Runs `rollforward compare` as a user does."""

import json
import subprocess
import sys
from pathlib import Path

import psutil

from pipelines.host.child_environment import child_environment
from statestore.config import KafkaConfig
from statestore.kafka.admin import Admin
from tests.benchmarks import orders, topics
from tests.support.sinks import DELTA, DELTA_OPTIONS
from tests.support.waiting import await_

HEAD = """
import os, sys
from pyspark.sql import SparkSession, functions as F
builder = SparkSession.builder.config("spark.sql.shuffle.partitions", 2).config("spark.sql.session.timeZone", "UTC")
spark = builder.getOrCreate()
kafka, topic = {"kafka.bootstrap.servers": sys.argv[1]}, sys.argv[2]
source = spark.readStream.format("kafka").options(**kafka, subscribe=topic, startingOffsets="earliest")
records = source.option("kafka.group.id", topic).load()
ORDER = "id string, customer long, country string, amount decimal(12,2), weight double, placed long"
orders = records.select(F.from_json(F.col("value").cast("string"), ORDER).alias("o")).select("o.*")
orders = orders.withColumn("placed", F.timestamp_millis("placed"))

def to_kafka(frame, name):
    return frame.writeStream.queryName(name).format("kafka").options(**kafka, topic=f"{topic}-out")
"""
# Before a head, this saves time: three triggers, and no third run without Arrow.
SHORT = """
import sys
from pipelines.compare import offsets
offsets._TRIGGERS_MIN = 3
assert "without_arrow" not in sys.orig_argv[-1]
"""
_WITH_DELTA = {**DELTA_OPTIONS, "spark.jars.packages": DELTA}
DELTA_HEAD = HEAD.replace("builder.getOrCreate", f"builder.config(map={_WITH_DELTA}).getOrCreate")


class Project:
    """A folder without a stack or a configuration, and a topic of the benchmarks' orders."""

    def __init__(self, folder, kafka, topic, machine):
        self.folder, self.kafka, self.topic = folder, kafka, topic
        self.admin = Admin(KafkaConfig(kafka))
        self.environment = {name: value for name, value in child_environment().items() if "ROLLFORWARD" not in name}
        self.environment["JAVA_HOME"] = str(machine.java_home)
        # The quick compiler alone halves the CPU time of a short run.
        self.environment["JDK_JAVA_OPTIONS"] = "-XX:TieredStopAtLevel=1"
        topics.create(kafka, topic)

    def send(self, rows, suffix="", records=orders.records):
        topics.produce(self.kafka, self.topic + suffix, [records(rows)])

    def script(self, body, head=HEAD):
        (self.folder / "job.py").write_text(head + body)
        return "job.py"

    def start(self, *words):
        command = [sys.executable, "-m", "ops.cli.main", "compare", *map(str, words)]
        with (self.folder / "stderr").open("w") as errors:
            return subprocess.Popen(
                command, cwd=self.folder, env=self.environment, stdout=subprocess.PIPE, stderr=errors, text=True
            )

    def compare(self, *words, code):
        process = self.start(*words)
        output, _ = process.communicate()
        print(output)
        assert process.returncode == code, f"{output}\n{self.errors()[-6000:]}"
        self.assert_cleaned_up()
        return output

    def queries(self, *words, code):
        report = json.loads(self.compare("--json", *words, code=code))
        assert "queries" in report, f"{report}\n{self.errors()[-6000:]}"
        assert report["same"] == (code == 0)
        return {each["query"]: each for each in report["queries"]}

    def errors(self):
        return (self.folder / "stderr").read_text()

    def processes(self):
        found = psutil.process_iter(["cwd", "pid"])
        return [each for each in found if Path(each.info["cwd"] or "/").is_relative_to(self.folder)]

    def assert_cleaned_up(self):
        await_("every process has ended", lambda: not self.processes(), 30)
        assert list((self.folder / ".rollforward" / "compare").iterdir()) == []

    def in_kafka(self):
        """The end offsets of the project's topics, and its consumer groups."""
        mine = {name: count for name, count in self.admin.topics().items() if self.topic in name}
        ends = {name: self.admin.ends(name, partitions=count) for name, count in mine.items()}
        return ends, {name for name in self.admin.groups() if self.topic in name or "rollforward-reader" in name}
