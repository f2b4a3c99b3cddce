"""A rewind is rejected where its replay can really differ, and its confirmation covers only what was previewed."""

import json
import re
import threading
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import patch

import pytest
from confluent_kafka import Producer
from typer.testing import CliRunner

from ops.actions.replace import switch_driver
from ops.cli.main import app
from ops.drivers import control
from ops.operations.rewind import Rewind
from ops.operations.work import Work
from ops.scripts.deploy import deploy_script
from ops.undo.outlook import script_outlooks
from ops.undo.plan import Request
from ops.undo.rewind import preview, rewind
from pipelines.script_runtime.hosting import program
from pipelines.script_runtime.hosting.process_state import ProcessState
from pipelines.scripts.deployment import definition, variables
from pipelines.scripts.deployment.shared_variables import deployed_variables
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from tests.support.delivery.delta_reader import read_delta
from tests.support.differential.session import start_comparison_session
from tests.support.rewinding import killed_at
from tests.support.sinks import DELTA_OPTIONS, delta_jars
from tests.support.topic_settings import configure
from tests.support.warm_scripts import WarmScripts

UNDO = Request(before_revision=2, reverts=True)
BEGINNING = """
import json
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": SERVERS}
records = spark.readStream.format("kafka").load(subscribe=TOPIC, startingOffsets="earliest", **kafka)
orders = records.selectExpr("string(key) AS customer", "bigint(string(value)) * 1 AS cents")

def writer(rows):
    return rows.writeStream.queryName(QUERY).option("checkpointLocation", f"{FOLDER}/checkpoints/{QUERY}")

def upsert(batch, batch_id):
    for row in batch.collect():
        Path(FOLDER, f"{row.customer}.json").write_text(json.dumps(row.cents))
"""
TOTALS = """
totals = orders.groupBy("customer").sum("cents").selectExpr("customer AS key", "string(`sum(cents)`) AS value")
writer(totals).outputMode("update").format("kafka").start(topic=f"{TOPIC}-totals", **kafka)
"""
JOINED = 'writer(orders.join(CUSTOMERS, "customer")).start(f"{FOLDER}/joined", "parquet")'
IN_FILE = 'spark.read.csv(f"{FOLDER}/customers.csv", "customer STRING")'
COPY = 'writer(orders).start(f"{FOLDER}/orders", "delta")'
TIMES_100 = ("* 1 AS", "* 100 AS")


class Job:
    """A pipeline whose script has one query. Those that run together share a session, and so need different names."""

    def __init__(self, scripts, settings, name, folder, topic, code, query, **options):
        self.name, self.query, self.folder, self.topic = name, f"{name}.{query}", folder, topic
        self.target = settings, scripts.registry, name
        self._scripts, self._query, self._options = scripts, query, options
        constants = {"SERVERS": settings.bootstrap_servers, "TOPIC": topic, "FOLDER": str(folder), "QUERY": query}
        lines = [*(f"{each} = {value!r}" for each, value in constants.items()), BEGINNING, code]
        self._code = "\n".join([*lines, "spark.streams.awaitAnyTermination()\n"])
        self._deploy(self._code, replaces=False)
        control.start(*self.target)

    @property
    def row(self):
        return self._scripts.registry.pipeline(self.name)

    def _deploy(self, code, *, replaces, **options):
        (file := self.folder / f"{self.name}.py").write_text(code)
        deploy_script(
            definition.Request(self.name, file, replaces=replaces, **self._options, **options), *self.target[:2]
        )

    def replace(self, old="", new="", **options):
        """Deploy the first code with this change."""
        before = self.row
        assert old in self._code
        self._deploy(self._code.replace(old, new), replaces=True, **options)
        switch_driver(*self.target[:2], before)

    def order(self, **cents):
        producer = Producer({"bootstrap.servers": self.target[0].bootstrap_servers})
        for customer, amount in cents.items():
            producer.produce(self.topic, str(amount), customer)
        assert 0 == producer.flush(30)
        self.catch_up()

    def catch_up(self):
        self._scripts.drivers[self.name].catch_up(self._query)

    def rewind(self, request=UNDO, **fields):
        rewind(*self.target, replace(request, **fields))
        self.catch_up()

    def require_rejected(self, reason, request=UNDO):
        """Returns the request with the flags that the hint names."""
        before = self.row.revision, dict(self._scripts.drivers)
        with pytest.raises(InvalidInput, match=reason) as rejected:
            rewind(*self.target, request)
        assert (*before, None) == (self.row.revision, self._scripts.drivers, self.row.rewind)
        return replace(request, allow_differences=re.findall(r"--allow-differences (\S+)", rejected.value.hint))

    def cli(self, command, *words, code=0, **settings):
        with patch(f"ops.cli.{command}.settings_of_here", lambda: self.target[0].model_copy(update=settings)):
            done = CliRunner().invoke(app, [command, self.name, *words], catch_exceptions=False)
        assert code == done.exit_code, done.output
        return done.output

    def totals(self):
        chunks = Reader(self.target[0].kafka_config()).read(f"{self.topic}-totals", 0, start=0)
        return {each.key.decode(): int(each.value) for chunk in chunks for each in chunk}

    def upserted(self):
        return {each.stem: json.loads(each.read_text()) for each in self.folder.glob("*.json")}

    def outlook(self):
        found = definition.Inspection(definition.Script.from_json(self.row.script), (), b"", {}, ())
        return script_outlooks(*self.target, found)["q"]


@pytest.fixture(scope="module")
def session(machine, tmp_path_factory):
    options = {**DELTA_OPTIONS, "spark.sql.codegen.wholeStage": "false", "spark.sql.streaming.pollingDelay": "250ms"}
    return start_comparison_session(machine, tmp_path_factory.mktemp("spark"), delta_jars(), options)


@pytest.fixture
def started(session, settings, unique, tmp_path):
    """A function that deploys and starts a `Job`. All share one topic."""
    settings = settings.model_copy(update={"tasks": 1, "batch_interval_s": 0.2, "metrics": False})
    Admin(settings.kafka_config()).create_all({unique: (1, {}), f"{unique}-totals": (1, {})})
    with WarmScripts(settings) as scripts:

        def start(code, query="q", **options):
            return Job(scripts, settings, f"{unique}_{query}", tmp_path, unique, code, query, **options)

        yield start


def joined(session, job):
    return sorted(map(tuple, session.read.parquet(str(job.folder / "joined")).collect()))


def test_joined_files_need_the_flag_only_once_they_have_changed(started, session, tmp_path):
    (customers := tmp_path / "customers.csv").write_text("a\nb\nc\n")
    job = started(JOINED.replace("CUSTOMERS", IN_FILE))
    job.order(a=1)
    job.replace(*TIMES_100)
    job.order(b=2, c=3)
    assert "removes the rows, with limits" == job.outlook().cell
    assert [] == preview(*job.target, UNDO).differs

    customers.write_text("a\nb\n")
    accepted = job.require_rejected(r"customers\.csv, which it joins, have changed")
    assert [("a", 1), ("b", 200), ("c", 300)] == joined(session, job)

    customers.write_text("a\nb\nc\n")
    job.rewind(accepted)
    assert [("a", 1), ("b", 2), ("c", 3)] == joined(session, job)
    # The new driver has listed the new file, which is still not that of the point.
    assert [job.query] == preview(*job.target, Request(before_revision=2)).differs


@pytest.mark.parametrize("release", ["this"])
def test_totals_that_are_sent_again_need_the_flag_only_after_other_keys(started, release):
    # That release has stored no shapes, so its revisions' code is run.
    without_shapes = patch("pipelines.script_runtime.inspection.with_key_shape", lambda record, *_: record)
    with without_shapes if release == "0.8.0" else nullcontext():
        job = started(TOTALS)
        job.order(a=1)
        job.replace(*TIMES_100)
        job.order(a=1)
    assert {"a": 101} == job.totals()
    job.rewind()
    assert {"a": 2} == job.totals()

    with without_shapes if release == "0.8.0" else nullcontext():
        job.replace("customer AS key", "upper(customer) AS key")
        job.order(a=1)
        # The wrong key is not the deployed code's any more.
        job.replace()
    accepted = job.require_rejected("revision 4 has another key expression", Request(before_revision=4))
    assert {"a": 2, "A": 3} == job.totals()

    admin = Admin(job.target[0].kafka_config())
    configure(admin, job.topic, {"retention.bytes": "100"})
    assert "retention.bytes may delete" in "".join(preview(*job.target, accepted).lines())
    configure(admin, job.topic, {"retention.bytes": "-1"})
    job.rewind(accepted)
    assert 3 == job.totals()["a"]


def test_a_drop_is_rejected_after_a_killed_rewind_has_removed_rows(started, points):
    job = started(COPY)
    job.replace(*TIMES_100)
    job.order(a=1, b=2, c=3)
    with killed_at(points, "rewind.sink-restored"):
        rewind(*job.target, UNDO)
    assert [] == read_delta(str(job.folder / "orders")).to_pylist()
    assert "during an unfinished rewind" in job.cli("drop", "--yes", code=1)
    job.rewind(Request())
    assert [1, 2, 3] == sorted(read_delta(str(job.folder / "orders"))["cents"].to_pylist())
    assert "checkpoints/q is kept, and a new deploy" in job.cli("drop", "--dry-run")


def test_a_script_runs_once_for_a_preview_and_its_confirmation_unless_a_pipeline_changes_between(started):
    job = started(COPY)
    job.order(a=1)
    job.replace(*TIMES_100)
    job.order(b=2)

    operation, work = Rewind(UNDO), Work(*job.target)
    with operation.previewing(work) as outdated:
        job.replace("* 1 AS", "* 10 AS")
        with pytest.raises(InvalidInput, match="changed since the preview"):
            operation.run_confirmed(work, outdated)
    assert job.row.rewind is None and job.name in job._scripts.drivers

    with patch.object(program, "run_main", wraps=program.run_main) as run_main, operation.previewing(work) as shown:
        done = operation.run_confirmed(work, shown)
    # The check of the earlier code, and the new driver.
    assert (2, shown.plan.fingerprint) == (run_main.call_count, done.plan.fingerprint)
    job.catch_up()
    assert [1, 2] == sorted(read_delta(str(job.folder / "orders"))["cents"].to_pylist())


def test_a_confirmation_sees_the_files_and_variables_that_have_changed_at_the_prompt(started, tmp_path):
    (rate := tmp_path / "rate.txt").write_text("1")
    line = {"files": (rate,), "variables": {"SHOP_TOKEN": "the old token"}}
    job = started(COPY, **line)
    job.order(a=1)
    job.replace(*TIMES_100)
    job.order(b=2)
    operation, work = Rewind(UNDO), Work(*job.target)
    with operation.previewing(work) as shown:
        rate.write_text("7")
        with pytest.raises(InvalidInput, match="data files that have changed"):
            operation.run_confirmed(work, shown)
    rate.write_text("1")
    with operation.previewing(work) as shown:
        assert shown.checks.is_current
        variables.save(job.target[0].home, job.name, job.row.script["code"], {"SHOP_TOKEN": "the new token"})
        operation.run_confirmed(work, shown)
    saved = deployed_variables(job.target[0], job.name, definition.Script.from_json(job.row.script))
    assert (3, "the new token") == (job.row.revision, saved["SHOP_TOKEN"])


@pytest.mark.parametrize("change", ["thread", "setting", "database", None])
def test_a_process_that_its_script_has_changed_after_its_last_start_serves_no_rewind(session, change):
    own, ended = session.newSession(), threading.Event()
    state = ProcessState([own])
    if change == "thread":
        threading.Thread(target=ended.wait).start()
    elif change == "setting":
        own.conf.set("spark.sql.session.timeZone", "Asia/Tokyo")
    elif change == "database":
        own.sql("CREATE DATABASE IF NOT EXISTS used_later")
        own.sql("USE used_later")
    holds = state.still_holds()
    ended.set()
    assert (change is None) == holds
