"""A rewind and a backfill judge a function alike, from what its live calls have shown, before they call it."""

import time
import uuid
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial

import pytest
from pyspark.sql import functions as F

from ops.actions.function_warnings import function_warnings
from ops.actions.replace import current_body
from pipelines.backfill.scripts.judgement import objection_to
from pipelines.backfill.scripts.live_calls import LiveCalls
from pipelines.delivery.callback import GuardedCallback
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.embedded import execute
from pipelines.metastore.function_calls import Calls, Certainty, FunctionHistory
from pipelines.metastore.recomputes import DONE, FAILED, Recomputes
from pipelines.metastore.standing_warnings import StandingWarnings
from pipelines.metastore.statement import Job, deploy_job
from pipelines.plan.periods import HOUR_MS
from pipelines.scripts.deployment.definition import Script
from pipelines.undo.sinks import check_sink
from tests.support.spark_rewinds import QUERY, SparkJob
from tests.support.waiting import await_

APPENDED = Calls(unsafe="appends to /old")


def to_a_folder_per_id(batch, number, folder):
    if not batch.isEmpty():
        batch.write.json(f"{folder}/batch={number + 100}", "overwrite")


def to_a_partition_per_id(batch, number, folder):
    rows = batch.withColumn("n", F.lit(number)).withColumn("part", F.col("n") + 1)
    rows.write.option("partitionOverwriteMode", "dynamic").save(folder, "json", "overwrite", "part")


def to_a_partition_per_row(batch, number, folder):
    rows = batch.withColumn("n", F.lit(number)).withColumn("part", F.col("id") % 2)
    rows.write.option("partitionOverwriteMode", "dynamic").save(folder, "json", "overwrite", "part")


def to_one_folder(batch, number, folder):
    print(f"batch {number}")
    batch.write.json(folder, "overwrite")


def to_a_random_folder(batch, _number, folder):
    batch.write.json(f"{folder}/{uuid.uuid4()}", "overwrite")


def only_at_first(batch, number, folder):
    if batch.first().id == 0:
        batch.withColumn("n", F.lit(number)).write.json(f"{folder}/table", "overwrite")


def some_rows_per_id(batch, number, folder):
    if batch.first().id == 0:
        batch.write.json(f"{folder}/rejected={number}", "overwrite")


class Driver:
    """Makes live calls. A `restart` keeps only what was reported."""

    def __init__(self, session, function, *earlier):
        self._session, self._function, self._earlier = session, function, earlier
        self.reports = [Calls()]
        self.restart()

    def restart(self):
        def report(calls, _is_urgent):
            self.reports += [calls] * (calls != self.reports[-1])

        observer = LiveCalls(Calls.of({"calls": self.reports[-1].to_json()}), self._earlier, report, str)
        observer.follow(self._function)
        self._callback = GuardedCallback(self._function, owner="p/q", observer=observer)

    def call(self, number, *, is_empty=False):
        self._callback.run(self._session.range(number, number + (not is_empty), 1, 1), 7000 + number, "identity")
        return self.verdict()

    def verdict(self):
        found = objection_to(self._function, self._session.range(0), self.reports[-1], self._earlier)
        return found and found.certainty


@pytest.mark.parametrize(
    ("write", "after_one", "after_two"),
    [
        (to_a_partition_per_id, Certainty.FOR_NOW, Certainty.FOR_NOW),
        (to_a_partition_per_row, Certainty.FOR_NOW, None),
        (to_one_folder, None, None),
        (to_a_random_folder, None, Certainty.UNTESTED),
        (only_at_first, Certainty.FOR_NOW, None),
        (some_rows_per_id, Certainty.FOR_NOW, Certainty.UNTESTED),
    ],
)
def test_two_calls_show_whether_a_target_changes_also_in_two_drivers(session, tmp_path, write, after_one, after_two):
    driver = Driver(session, partial(write, folder=str(tmp_path)))
    assert after_one == driver.call(0)
    driver.restart()
    assert after_two == driver.call(1)


def test_neither_a_retry_nor_an_empty_batch_shows_that_a_target_stays(session, tmp_path):
    driver = Driver(session, partial(to_a_folder_per_id, folder=str(tmp_path)))
    assert [Certainty.FOR_NOW] * 3 == [driver.call(0), driver.call(0), driver.call(1, is_empty=True)]


def test_earlier_writes_count_until_a_call_with_rows_has_finished(session, tmp_path):
    (tmp_path / "file").touch()

    def merge(batch, number):
        batch.collect()
        if number == 7001:
            raise ConnectionError
        if number == 7002:
            with suppress(Exception):
                batch.write.json(f"{tmp_path}/file/rows", "overwrite")

    driver = Driver(session, merge, APPENDED)
    driver.call(0, is_empty=True)
    with pytest.raises(ConnectionError):
        driver.call(1)
    assert Certainty.FOR_NOW == driver.verdict() == driver.call(2)
    assert driver.call(3) is None


class DeclaredJob(SparkJob):
    """Its function is declared idempotent, by the key `n`."""

    def __init__(self, *arguments, is_on_engine=False):
        super().__init__(*arguments)
        self._is_on_engine = is_on_engine
        script = replace(Script.from_json(self.row.script), idempotent=(f"{QUERY}=n",))
        execute(deploy_job(self.name, Job(script.to_json(), ())), self.settings)

    def writer(self, expression="int(id)"):
        if not self._is_on_engine:
            return super().writer(expression)
        counts = self.source().groupBy(F.expr(expression).alias("n")).count().select("n", "count")
        return counts.writeStream.queryName(QUERY).outputMode("update").foreachBatch(self.sink)

    def deploy(self, function):
        self.sink, script = function, Script.from_json(self.row.script)
        record = replace(script.queries[0], writes=(), plain_appends=(), calls=None)
        script = replace(script, code=uuid.uuid4().hex * 2, queries=(record,))
        stages = tuple(each.stage for each in deployed_stages(self.row))
        execute(deploy_job(self.name, Job(script.to_json(), stages), replaces=True), self.settings)

    def backfill(self):
        """Backfill the hours around now in the running driver. Returns the error."""
        rows, hour_ms = Recomputes(self.registry.engine), int(time.time() * 1000) // HOUR_MS * HOUR_MS
        request = rows.ask(self.name, QUERY, from_ms=hour_ms - HOUR_MS, to_ms=hour_ms + HOUR_MS, dry_run=False)
        await_("the backfill's end", lambda: rows.get(request).state in (DONE, FAILED))
        return rows.get(request).error

    def sink_plan(self):
        history = FunctionHistory.of(current_body(self.settings, self.registry, self.name), QUERY)
        return check_sink(self.found(), self.registry, None, history=history)

    def deploy_warnings(self):
        return function_warnings(self.registry, self.name)

    def standing(self):
        return [each.kind for each in StandingWarnings(self.registry.engine).of(self.row)]


class Keys:
    """A table of keys, from which a function deletes those of its batch before it writes them."""

    def __init__(self, folder):
        self.keys, self._folder = set(), str(folder)

    def delete_and_append(self, batch, _number):
        keys = {row.n for row in batch.collect()}
        self.keys -= keys
        batch.write.json(self._folder, "append")
        self.keys |= keys

    def upsert(self, batch, _number):
        self.keys |= {row.n for row in batch.collect()}


@pytest.fixture
def job_of(settings, unique, session, tmp_path):
    with ExitStack() as stack:
        yield lambda function, **options: stack.enter_context(
            closing(DeclaredJob(settings, unique, session, tmp_path, function, **options))
        )


def test_a_folder_per_batch_id_rules_out_both_repairs(job_of, tmp_path):
    job = job_of(lambda batch, batch_id: batch.write.json(f"{tmp_path}/out/batch={batch_id}", "overwrite"))
    with job.running() as query:
        job.send("1")
        query.processAllAvailable()
        assert job.sink_plan().needs_allow_repeats
        job.send("2", "3")
        query.processAllAvailable()
        written = sorted(tmp_path.glob("out/*"))
        error, plan = job.backfill(), job.sink_plan()
    assert plan.needs_allow_repeats and "changes with the batch id" in plan.warnings[0]
    assert "changes with the batch id" in error and "not undone" not in error
    assert (written, []) == (sorted(tmp_path.glob("out/*")), job.standing())


@pytest.mark.parametrize("is_on_engine", [False], ids=["spark"])
def test_the_append_of_replaced_code_rejects_a_backfill_before_its_first_call(job_of, tmp_path, is_on_engine):
    table = Keys(tmp_path / "rows")
    job = job_of(table.delete_and_append, is_on_engine=is_on_engine)
    job.send("1", "2", "3")
    job.run()
    job.deploy(table.delete_and_append)
    with job.running() as query:
        query.processAllAvailable()
        assert "let the new code process a batch" in job.backfill()
    assert ({1, 2, 3}, []) == (table.keys, job.standing())

    job.deploy(table.upsert)
    with job.running() as query:
        assert job.sink_plan().needs_allow_repeats and "appends to" in job.deploy_warnings()[0]
        job.send("4")
        query.processAllAvailable()
        table.keys.clear()
        assert not job.backfill()
    assert ({1, 2, 3, 4}, False, []) == (table.keys, job.sink_plan().needs_allow_repeats, job.deploy_warnings())
