"""The manual's table "Can I undo this?" says what deploy's column `undo` says, for each combination in each row."""

import re
from contextlib import closing
from itertools import product

import pyarrow as pa
import pytest
from deltalake import write_deltalake

from tests.support.manual import REWIND_RULES
from tests.support.scripts import ScriptWorld
from tests.support.sinks import DELTA, DELTA_OPTIONS

BEGINNING = """
import os
from pyspark.sql import SparkSession, functions as F
from pyspark.sql.streaming import StatefulProcessor

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKERS"]}
TOPIC, COLUMNS = os.environ["TOPIC"], "at TIMESTAMP, value STRING"

def save(batch, batch_id):
    pass

class Forward(StatefulProcessor):
    def init(self, handle):
        self.seen = handle.getValueState("seen", "n LONG")

    def handleInputRows(self, key, rows, timers):
        yield from rows

def writer(rows, name):
    return rows.writeStream.queryName(name).option("checkpointLocation", f"checkpoints/{name}")
"""
_PARSED = '.selectExpr("timestamp AS at", "string(value) AS value")'
_WATERMARK = '.withWatermark("at", "1 hour")'
# The code of each phrase of the table. NAME is the query's.
SOURCES = {
    "Kafka": f'spark.readStream.format("kafka").load(subscribe=TOPIC, **kafka){_PARSED}',
    "Delta": 'spark.readStream.format("delta").load(os.path.abspath("input"))',
    "files": 'spark.readStream.schema(COLUMNS).json(os.path.abspath("files"))',
    "rate": f'spark.readStream.format("rate").load(){_PARSED}',
}
STATES = {
    "none": "",
    "windows": f'{_WATERMARK}.groupBy(F.window("at", "1 hour")).count().selectExpr("string(count) AS value")',
    "dropDuplicates": '.dropDuplicates(["value"])',
    "a join of streams": '.join(SOURCE.select("value"), "value")',
    "transformWithState without timers": '.groupBy("value").transformWithState(Forward(), COLUMNS, "Append", "None")',
    "running totals": '.groupBy("value").count().selectExpr("value AS key", "string(count) AS value")',
    "dropDuplicatesWithinWatermark": f'{_WATERMARK}.dropDuplicatesWithinWatermark(["value"])',
    "a filter by the current time": '.where("at > current_timestamp() - INTERVAL 1 DAY")',
}
_DELTA, _FILES = (f'.format("{name}").start(os.path.abspath("tables/NAME"))' for name in ("delta", "parquet"))
_KAFKA = '.format("kafka").start(topic=f"{TOPIC}-NAME", **kafka)'
_FUNCTION = ".foreachBatch(save).start()"
SINKS = {
    "Delta": _DELTA,
    "Delta in complete mode": f'.outputMode("complete"){_DELTA}',
    "Delta that a query streams from": f'{_DELTA}\nreader("NAME", "delta")',
    "files": _FILES,
    "files that a query streams from": f'{_FILES}\nreader("NAME", "parquet")',
    "Kafka": _KAFKA,
    "Kafka that a query on the engine reads": f'{_KAFKA}\ncopy_topic("NAME")',
    "foreachBatch with --writes": _FUNCTION,
    "foreachBatch with --idempotent": _FUNCTION,
    "any other foreachBatch": _FUNCTION,
}
READER = """
def reader(name, format):
    path = os.path.abspath(f"tables/{name}")
    rows = spark.readStream.load(path, format, **({} if format == "delta" else {"schema": COLUMNS}))
    writer(rows, f"{name}_reader").format("delta").start(f"{path}_copy")

def copy_topic(name):
    rows = spark.readStream.format("kafka").load(subscribe=f"{TOPIC}-{name}", **kafka).select("value")
    writer(rows, f"{name}_reader").format("kafka").start(topic=f"{TOPIC}-{name}-copy", **kafka)
"""
FLAGS = {
    "foreachBatch with --writes": "--writes=NAME=tables/NAME",
    "foreachBatch with --idempotent": "--idempotent=NAME",
}
_TOTALS = "CREATE TABLE NAME AS SELECT shop, COUNT(*) AS n FROM"
SQL = {
    "SQL totals": f"{_TOTALS} sales GROUP BY shop;",
    "SQL totals with HAVING": f"{_TOTALS} sales GROUP BY shop HAVING COUNT(*) > 1;",
    "SQL totals of a table": f"{_TOTALS} tills GROUP BY shop;",
    "SQL windows over several partitions": f"{_TOTALS} sales WINDOW TUMBLING (SIZE 1 HOUR) GROUP BY shop;",
    "a SQL stream": "CREATE STREAM NAME AS SELECT shop FROM sales WHERE shop <> 'none';",
}


def documented():
    """By a name for its query, each combination of source, state and sink, with the answer of its row."""
    section = REWIND_RULES.read_text().partition("## Can I undo this?\n")[2]
    table = re.search(r"(^\|.*\n)+", section, re.MULTILINE)[0]
    plain = re.sub(r"\[(.+?)\]\(.+?\)", r"\1", table.replace("`", ""))
    _header, *rows = (line.strip("| ").split(" | ") for line in plain.splitlines() if line.startswith("| "))
    cases = [(*each, row[3]) for row in rows for each in product(*(cell.split(", ") for cell in row[:3]))]
    return {f"q{number}": case for number, case in enumerate(cases)}


def column_undo(report):
    return dict(re.findall(r"^(q\d+) .*\S {3,}(\S.*?) *$", report, re.MULTILINE))


def assert_agrees(cases, report):
    assert cases
    printed = column_undo(report)
    assert list(cases.values()) == [(*case[:3], printed[name]) for name, case in cases.items()]


@pytest.fixture
def world(settings, unique, tmp_path):
    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        world.variables["COLUMNS"] = "400"
        yield world


@pytest.mark.prerelease
def test_each_row_about_scripts_agrees_with_deploy(world):
    cases = {name: case for name, case in documented().items() if case[1] not in SQL}
    rows = pa.table({"at": pa.array([0], pa.timestamp("us", "UTC")), "value": ["a"]})
    write_deltalake(world.folder / "input", rows)
    (world.folder / "files").mkdir()
    lines, flags = [BEGINNING, READER], []
    for name, (source, state, sink, _) in cases.items():
        mode = '.outputMode("update")' if state == "running totals" else ""
        rows_of = SOURCES[source] + STATES[state].replace("SOURCE", SOURCES[source])
        lines.append(f'writer({rows_of}, "NAME"){mode}{SINKS[sink]}'.replace("NAME", name))
        if sink in FLAGS:
            flags.append(FLAGS[sink].replace("NAME", name))
        if sink == "Delta that a query streams from":
            write_deltalake(world.folder / "tables" / name, rows.select(["value"]) if state == "windows" else rows)
        elif sink == "Kafka that a query on the engine reads":
            world.admin.create(f"{world.name}-{name}", partitions=1, settings={})
        elif sink == "files that a query streams from":
            (world.folder / "tables" / name).mkdir(parents=True)
    world.write("job.py", "\n".join([*lines, "spark.streams.awaitAnyTermination()\n"]))
    options = (f"--conf={name}={value}" for name, value in DELTA_OPTIONS.items())
    assert_agrees(cases, world.deploy("--packages", DELTA, *options, *flags).stdout)


def test_each_row_about_sql_agrees_with_deploy(world):
    cases = {name: case for name, case in documented().items() if case[1] in SQL}
    assert {("Kafka", "Kafka")} == {(source, sink) for source, _, sink, _ in cases.values()}
    topic = f"WITH (kafka_topic = '{world.name}', value_format = 'JSON');"
    sources = (
        f"CREATE STREAM sales (shop STRING) {topic} CREATE TABLE tills (id STRING PRIMARY KEY, shop STRING) {topic}"
    )
    world.write("job.sql", "\n".join([sources, *(SQL[case[1]].replace("NAME", name) for name, case in cases.items())]))
    report = world.command("deploy", "job.sql", "-p", world.name, cwd=world.folder, **world.variables).stdout
    assert_agrees(cases, report)
