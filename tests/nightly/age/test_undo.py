"""Scripts run a bug, are fixed and rewound, and end with the rows that they would have had without it."""

import json
import os
import signal
from collections import Counter
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake

from ops.drivers import control
from ops.undo.plan import Request
from ops.undo.rewind import rewind
from ops.undo.script_process import ScriptProcess
from pipelines.admin.replay_input import start as replay_start
from pipelines.metastore.deploy import deployed_chains, deployed_stages, log_of
from pipelines.script_runtime.undo_process import UndoWorker
from pipelines.scripts.deployment.spark_options import DELTA_PACKAGE
from pipelines.undo.queries import queries_of
from statestore.errors import InvalidInput
from statestore.failpoints import arm
from statestore.kafka.producer import TransactionalProducer
from statestore.runtime.clock import now_ms
from tests.support.aging import make_old
from tests.support.aging.points import write_points
from tests.support.compacted import eager_cleaner
from tests.support.delivery.delta_reader import read_delta
from tests.support.delivery.lake_jobs import listed_files
from tests.support.own_broker import own_broker, quick_compiler
from tests.support.pipeline import settings_for
from tests.support.rewinding import killed_at, require_held
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

pytestmark = pytest.mark.timeout(1800)
LAUNCH_LINE = (
    *("--packages", DELTA_PACKAGE),
    *("--conf", "spark.sql.extensions=io.delta.sql.DeltaSparkSessionExtension"),
    *("--conf", "spark.sql.catalog.spark_catalog=org.apache.spark.sql.delta.catalog.DeltaCatalog"),
    *("--conf", "spark.sql.shuffle.partitions=2"),
    *("--conf", "spark.databricks.delta.snapshotPartitions=1"),
)
NUMBERS = """
import os
from pyspark.sql import SparkSession
FACTOR = 1
spark = SparkSession.builder.getOrCreate()
kafka, topic = {"kafka.bootstrap.servers": os.environ["BROKERS"]}, os.environ["TOPIC"]
records = spark.readStream.format("kafka").load(subscribe=topic, startingOffsets="earliest", **kafka)
numbers = records.selectExpr("'all' AS key", f"bigint(string(value)) * {FACTOR} AS n")
sums = numbers.groupBy("key").sum("n").selectExpr("key", "string(`sum(n)`) AS value")
sums.writeStream.queryName("sums").format("kafka").outputMode("update").start(topic=f"{topic}-sums", **kafka)
numbers.writeStream.queryName("rows").format("delta").start(os.path.abspath("rows"))
spark.streams.awaitAnyTermination()
"""
NEIGHBOURS = """
import os
from pyspark.sql import SparkSession
FACTOR = 1
spark = SparkSession.builder.getOrCreate()
kafka, topic = {"kafka.bootstrap.servers": os.environ["BROKERS"]}, os.environ["TOPIC"]
records = spark.readStream.format("kafka").load(subscribe=topic, startingOffsets="earliest", **kafka)
rows = records.selectExpr(f"bigint(string(value)) * {FACTOR} AS n")
rows.writeStream.queryName("rows").start(os.path.abspath("rows"))
recent = records.where("timestamp > now() - INTERVAL 1 HOUR").selectExpr("bigint(string(value)) AS n")
recent.writeStream.queryName("recent").start(os.path.abspath("recent"))
records.selectExpr("uuid()").writeStream.queryName("counted").foreachBatch(lambda batch, _: batch.count()).start()
spark.streams.awaitAnyTermination()
"""
DAY_S = 86_400
# The start of a window.
FIRST_DAY_S = 19_998 * DAY_S
SCHEMA = pa.schema({"id": pa.string(), "at": pa.int64(), "amount": pa.int64()})


class Job(ScriptWorld):
    def __init__(self, settings, name, folder, code, *flags):
        super().__init__(settings, name, folder)
        self.target, self._code, self._flags = (settings, self.registry, name), code, flags
        self.admin.create(f"{name}-sums", partitions=1, settings={})

    @property
    def row(self):
        return self.registry.pipeline(self.name)

    def deploy_with(self, factor):
        self.write("job.py", self._code.replace("FACTOR = 1", f"FACTOR = {factor}"))
        words = ("deploy", "-p", self.name, "--replace", *LAUNCH_LINE, *self._flags, "job.py")
        return self.command(*words, cwd=self.folder, **self.variables)

    def await_(self, what, found):
        def is_found():
            assert not (failure := control.status(self.registry, self.name).needs_recovery), failure
            return found()

        log = control.driver_log(self.settings, self.name)
        await_(what, is_found, 300, every_s=1, tail=lambda: log.read_text()[-4000:])

    def sums(self):
        return {each.key.decode(): int(each.value) for each in self.records(f"{self.name}-sums")}

    def table(self, name):
        exists = any((self.folder / name).glob("_delta_log/*.json"))
        return rows_of([read_delta(self.folder / name)] if exists else [])

    def hasten_compaction(self):
        for stage in deployed_stages(self.row):
            for topic in self.admin.describe([stage.batches_topic, stage.changelog_topic]):
                eager = {"segment.ms": "100", "min.cleanable.dirty.ratio": "0", "min.compaction.lag.ms": "0"}
                self.admin.configure(topic, eager)

    def await_compaction(self, query):
        """Wait until the batches topic no longer says how the first revision's last batch ended."""
        points = queries_of(self.settings, self.registry, self.row)[query].points
        batch = max(each.batch for each in points if each.revision == 1)
        log = log_of(deployed_chains(self.row)[query][0], self.settings)
        with eager_cleaner(self.settings.bootstrap_servers):
            self.await_("compaction", lambda: log.done_record(batch) is None)


def rows_of(tables):
    return sorted(tuple(row.values()) for table in tables for row in table.to_pylist())


class WorkerOfTomorrow(UndoWorker):
    def run(self):
        replay_start.now_ms = lambda: now_ms() + DAY_S * 1000
        return super().run()


def test_a_running_sum_and_a_delta_table_return_to_before_a_revision(settings, unique, tmp_path, points):
    with closing(Job(settings, unique, tmp_path / "project", NUMBERS)) as job:

        def await_total(total):
            job.await_(total, lambda: total == job.sums().get("all") == sum(n for _, n in job.table("rows")))

        job.deploy_with(1)
        job.hasten_compaction()
        job.send(*"1234")
        control.start(*job.target)
        await_total(10)
        job.deploy_with(100)
        for value, total in (("5", 510), ("6", 1110), ("7", 1810)):
            job.send(value)
            await_total(total)
        job.await_compaction("sums")

        undo = ("rewind", unique, "--before-revision", "2", "--revert", "--yes")
        for point in ("rewind.reverted", "rewind.sink-restored"):
            arm(points, point)
        job.command(*undo, code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
        job.admin.configure(unique, {"retention.ms": str(DAY_S * 1000)})
        job.await_("the retention", lambda: job.admin.configs(unique)["retention.ms"] == str(DAY_S * 1000))
        a_day_later = patch("ops.undo.script_process._WORKER", f"{__name__}:WorkerOfTomorrow")
        importable = patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parents[3]))
        with a_day_later, importable, pytest.raises(InvalidInput, match="about to expire"):
            rewind(*job.target, Request())
        assert 7 == len(job.table("rows"))
        job.command(*undo, code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points))
        assert 4 == len(job.table("rows"))
        assert "rewind of the pipeline is unfinished" in job.command("start", unique, code=1).stderr
        require_held(*job.target)
        assert "can be read with VERSION AS OF" in job.command(*undo).stdout
        job.send("8")
        await_total(36)
        assert list(range(1, 9)) == [n for _, n in job.table("rows")]
        assert "Tables are not checked" in job.command("snapshots", "list", unique).stdout


def test_a_bug_in_one_query_is_undone_beside_one_that_selects_by_the_clock(settings, unique, tmp_path):
    with closing(Job(settings, unique, tmp_path / "project", NEIGHBOURS)) as job:
        deployed = " ".join(job.deploy_with(1).stdout.split())
        assert "removes the rows" in deployed and f"needs --allow-differences {unique}.recent" in deployed
        job.send(*"12")
        job.run_until_end()
        job.deploy_with(100)
        job.send("3")
        job.run_until_end()

        undo = ("rewind", unique, "--before-revision", "2", "--revert", "--yes")
        rejected = job.command(*undo, "--query", "recent", "--allow-differences", "recent", code=1)
        assert "changes the plans of other queries" in rejected.stderr and "queries=`rows`" in rejected.stderr
        assert "the Python functions or data of counted" in " ".join(
            job.command(*undo, "--query", "rows").stdout.split()
        )
        job.run_until_end()
        for folder in ("rows", "recent"):
            assert [(1,), (2,), (3,)] == rows_of(map(pq.read_table, listed_files(job.folder / folder)))


class Sales(Job):
    """The four queries of `undo_job.py`, and what they should have written."""

    def __init__(self, settings, folder):
        code = Path(__file__).with_name("undo_job.py").read_text()
        super().__init__(settings, "sales", folder, code, "--idempotent", "newest=id")
        self._sent = []
        for table in ("changes", "newest"):
            write_deltalake(folder / table, SCHEMA.empty_table())

    def send_day(self, day):
        """Ids come twice, and recur every other day. The evening's sale takes the watermark past them."""
        morning = FIRST_DAY_S + day * DAY_S
        rows = 2 * [(f"{letter}{day % 2}", morning, day + 1) for letter in "abcdef"]
        rows.append((f"evening{day}", morning + DAY_S // 2, 1))
        sales = [dict(zip(SCHEMA.names, row, strict=True)) for row in rows]
        # In one partition, so that no trigger gets the evening before the morning.
        self.send_in_order(map(json.dumps, sales))
        write_deltalake(self.folder / "changes", pa.Table.from_pylist(sales, SCHEMA), mode="append")
        self._sent += rows

    def send_in_order(self, values):
        with closing(TransactionalProducer(self.settings.kafka_config(), self.name)) as producer:
            producer.init()
            producer.begin()
            for value in values:
                producer.produce(self.name, key=None, value=value.encode(), partition=0)
            producer.flush()
            producer.commit()

    def expected(self, bad_days=()):
        rows = [(key, at, n * (100 if (at - FIRST_DAY_S) // DAY_S in bad_days else 1)) for key, at, n in self._sent]
        sums = Counter()
        for key, at, amount in rows:
            sums[f"{key} {at - at % (3 * DAY_S)}"] += amount
        newest = {row[0]: row for row in rows}.values()
        return {"sums": dict(sums), "firsts": sorted(set(rows)), "parsed": sorted(rows), "newest": sorted(newest)}

    def written(self):
        parsed = rows_of(map(pq.read_table, listed_files(self.folder / "parsed")))
        return {"sums": self.sums(), "firsts": self.table("firsts"), "parsed": parsed, "newest": self.table("newest")}

    def run_days(self, days, bad_days):
        control.start(*self.target)
        for day in days:
            self._run_day(day, bad_days)
        control.stop(*self.target)

    def _run_day(self, day, bad_days):
        """Wait for the day's rows, and for a restore point after them."""
        self.send_day(day)
        self.await_(f"day {day}", lambda: self.written() == self.expected(bad_days))
        log = log_of(deployed_chains(self.row)["firsts"][0], self.settings)
        self.await_(
            "a restore point",
            lambda: (
                queries_of(self.settings, self.registry, self.row)["firsts"].points[-1].batch == log.planned().batch
            ),
        )


def test_four_year_old_queries_lose_a_bug_despite_a_kill_at_every_step(tmp_path, machine, points, monkeypatch):
    java = {"java_home": machine.java_home, "class_archive": machine.class_archive}
    with own_broker(tmp_path / "stack") as stack:
        # A day passes in seconds here.
        settings = settings_for(tmp_path / "home", stack.broker.address, snapshot_interval_s=2, tasks=2, **java)
        with closing(Sales(settings, tmp_path / "project")) as job:
            job.deploy_with(1)
            job.run_days([0], bad_days=())
            with quick_compiler():
                make_old(stack, settings, job.registry, job.name)
            write_points(settings, job.row)
            # Each day has a restore point here, so the deduplication's replay does not differ.
            before_bug = Request(at_ms=now_ms(), allow_differences=("firsts",))
            run_the_bug(job)
            job.command("revert", job.name)
            # One Spark session serves all attempts.
            with ScriptProcess(settings, job.row, lambda *_: None) as script:
                monkeypatch.setattr("ops.undo.scripts.ScriptProcess", lambda *_: _Kept(script))
                kill_at_every_step(job, before_bug, points)
            job.send_day(4)
            job.run_until_end()
            assert job.expected() == job.written()
            assert job.expected()["parsed"] == rows_of([pq.read_table(job.folder / "parsed")]), "a plain listing"


class _Kept(nullcontext):
    """A process that outlives its `with` block."""

    def __getattr__(self, name):
        return getattr(self.enter_result, name)


def run_the_bug(job):
    bad_days = (1, 2, 3)
    job.hasten_compaction()
    job.deploy_with(100)
    job.run_days(bad_days, bad_days)
    for query in ("sums", "firsts"):
        job.await_compaction(query)


def kill_at_every_step(job, request, points):
    steps = [("rewind.begun", 0), ("rewind.stopped", 0), ("rewind.planned", 0)]
    steps += [("rewind.sink-restored", sink) for sink in range(2)]
    steps += [("rewrite.points-undone", 0), ("rewrite.between-stages", 0), ("spark-rewind.moved", 0)]
    steps += [("rewind.query-restored", query) for query in range(4)]
    for point, passes in steps:
        with killed_at(points, point, passes):
            rewind(*job.target, request)
        require_held(*job.target)
    with killed_at(points, "rewind.ended"):
        rewind(*job.target, request)
    assert {FIRST_DAY_S // DAY_S} == {at // DAY_S for sink in ("firsts", "parsed") for _, at, _ in job.written()[sink]}
    # The user cannot tell that it had finished.
    result = rewind(*job.target, request)
    assert {0} == {each.offsets_again for each in result.plan.queries}
    effects = {each.query: each.sink.effect for each in result.plan.queries}
    assert {"sums": "resent", "firsts": "removed", "parsed": "removed", "newest": "resent"} == effects
