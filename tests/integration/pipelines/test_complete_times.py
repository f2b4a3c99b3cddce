"""A time is complete only once the query has read what its topics held when that time was first seen."""

import json
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from unittest.mock import patch

import pytest
from confluent_kafka import Producer
from pyspark.sql import functions as F

from ops.machine.environment import driver_environment
from pipelines.driver.query import QueryDriver
from pipelines.driver.stage import StageDriver
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import deploy, set_desired_state
from pipelines.metastore.registry import STOPPED, Registry
from pipelines.reads.commits import engine_commits
from pipelines.reads.input_marks import InputMarks
from statestore.kafka.admin import Admin
from statestore.kafka.reader import StableReader
from tests.support.chains import services_of
from tests.support.pipeline import PipelineUnderTest
from tests.support.script_driver import ScriptPipeline

MINUTE, HOUR = 60_000, 3_600_000
FIRST = 1_772_323_200_000
WRONG = FIRST + 48 * HOUR
DAY = [FIRST + hour * HOUR for hour in range(24)]
EVENTS = "CREATE STREAM events (id STRING, ms BIGINT) WITH (kafka_topic='{0}', value_format='json', timestamp='ms');"
COUNTS = """CREATE TABLE counts AS SELECT id, COUNT(*) AS n FROM {1}
    WINDOW TUMBLING (SIZE 1 HOUR, RETENTION 7 DAYS, GRACE PERIOD 10 MINUTES) GROUP BY id;"""
COPY = "CREATE STREAM copied AS SELECT id, ms FROM events;"
ALONE, CHAINED = EVENTS + COUNTS.replace("{1}", "events"), EVENTS + COPY + COUNTS.replace("{1}", "copied")


class Job:
    """A pipeline with the query `counts`, whose source topic has the pipeline's name."""

    def __init__(self, settings, name):
        self.settings, self.name = settings.model_copy(update={"max_records_per_batch": 4, "tasks": 2}), name
        self.registry = Registry(settings.metastore)
        self.marks = InputMarks()
        self._producer = Producer({"bootstrap.servers": settings.bootstrap_servers})

    def send(self, *times, partition=0):
        for ms in times:
            self._producer.produce(self.name, json.dumps({"id": "a", "ms": ms}), partition=partition)
        assert 0 == self._producer.flush(30)

    def commit(self, marks=None):
        """What a server reports that has these marks. By default it has had no request before."""
        row, reader = self.registry.pipeline(self.name), StableReader(self.settings.kafka_config())
        with reader.reusing_consumers():
            return engine_commits(row, ["counts"], reader, marks or InputMarks())["counts"]

    def run(self, query="counts", after_batch=lambda _driver: None):
        """Run one query in this process, over the records that exist now."""
        stages = [(each, None) for each in deployed_chains(self.registry.pipeline(self.name))[query]]
        services = services_of(self.settings, self.name)
        with closing(services.servers):
            services.servers.launch()
            with closing(QueryDriver(stages, services, lambda _done: after_batch(driver))) as driver:
                driver.launch(until_end=True)
                assert driver.join(120)
        assert driver.error is None


@pytest.fixture
def job(settings, unique):
    with closing((found := Job(settings, unique)).registry):
        yield found


def deployed(job, sql):
    Admin(job.settings.kafka_config()).create(job.name, partitions=2, settings={})
    deploy(sql.format(job.name), job.name, job.settings, job.registry)


def test_a_record_with_a_wrong_time_completes_nothing_until_the_backlog_is_read(job):
    deployed(job, ALONE)
    job.send(WRONG, *DAY[::2])
    job.send(*DAY[1::2], partition=1)
    seen = []
    job.run(after_batch=lambda _driver: seen.append(job.commit(job.marks)))
    *during, last = seen
    assert any(each.watermark_ms > DAY[-1] for each in during)
    assert len(during) >= 5 and {None} == {each.complete_ms for each in during}
    assert WRONG - 10 * MINUTE == last.complete_ms


def test_a_run_that_has_read_to_its_ends_confirms_its_time_though_the_topic_is_busy(job):
    deployed(job, ALONE)
    job.send(*DAY)
    job.run(after_batch=lambda _driver: job.send(WRONG, partition=1))
    assert DAY[-1] - 10 * MINUTE == job.commit(job.marks).complete_ms


@pytest.mark.prerelease
def test_a_reset_takes_back_a_confirmed_time(job):
    deployed(job, ALONE)
    job.send(WRONG, *DAY)
    job.run()
    assert job.commit(job.marks).complete_ms is not None
    set_desired_state(job.name, STOPPED, job.settings, job.registry)
    words = ["-m", "ops.cli.main", "reset", job.name, "--to", "earliest", "--yes"]
    subprocess.run([sys.executable, *words], env=driver_environment(job.settings), check=True)
    assert job.commit(job.marks).complete_ms is None
    job.run(after_batch=lambda driver: driver.stopping.set())
    commit = job.commit(job.marks)
    assert (WRONG - 10 * MINUTE, None) == (commit.watermark_ms, commit.complete_ms)


def test_the_log_of_an_earlier_release_confirms_a_time_only_without_unread_records(job):
    deployed(job, ALONE)
    with patch.object(StageDriver, "_drained", return_value=None):
        job.send(FIRST + HOUR)
        job.run()
        assert FIRST + 50 * MINUTE == job.commit().complete_ms
        job.send(FIRST + 2 * HOUR)
        assert job.commit(job.marks).complete_ms is None


@pytest.mark.prerelease
def test_a_query_waits_for_the_backlog_of_the_query_that_feeds_it(job):
    deployed(job, CHAINED)
    job.send(WRONG, *DAY)
    job.run("copied", after_batch=lambda driver: driver.stopping.set())
    job.run()
    commit = job.commit(job.marks)
    assert (WRONG - 10 * MINUTE, None) == (commit.watermark_ms, commit.complete_ms)
    assert "copied has yet to read its backlog" == commit.waits_for
    job.run("copied")
    assert "counts has yet to read its backlog" == job.commit(job.marks).waits_for
    job.run()
    assert WRONG - 10 * MINUTE == job.commit(job.marks).complete_ms


@contextmanager
def busy(job, ms):
    is_over = threading.Event()

    def send():
        while not is_over.wait(0.05):
            job.send(ms, partition=1)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.full
def test_a_daily_run_of_queries_that_feed_each_other_confirms_its_time(job, settings):
    Admin(settings.kafka_config()).create(job.name, partitions=2, settings={})
    pipeline = PipelineUnderTest(settings, job.name, CHAINED.format(job.name))
    job.send(*DAY)
    with closing(pipeline.registry), busy(job, DAY[-1]):
        assert 0 == pipeline.run_until_end(), pipeline.tail()
        assert DAY[-1] - 10 * MINUTE == job.commit().complete_ms


@pytest.mark.full
@pytest.mark.parametrize("limit", [{}, {"maxOffsetsPerTrigger": 8}])
def test_a_daily_script_with_several_stages_confirms_its_time_at_its_end(job, script_spark, limit):
    options = {"kafka.bootstrap.servers": job.settings.bootstrap_servers, "startingOffsets": "earliest", **limit}
    seen = []

    def after_batch(_done):
        seen.append(job.commit().complete_ms)
        job.send(WRONG + HOUR)

    with closing(ScriptPipeline(job.settings, job.name)) as pipeline, pipeline.driver(after_batch):
        job.send(WRONG, *DAY)
        records = script_spark.readStream.format("kafka").load(**options, subscribe=job.name)
        times = records.selectExpr("timestamp_millis(bigint(get_json_object(string(value), '$.ms'))) AS at")
        counts = times.withWatermark("at", "10 minutes").groupBy(F.window("at", "1 hour")).count()
        writer = counts.writeStream.foreachBatch(lambda rows, _: rows.collect()).trigger(availableNow=True)
        writer.start(queryName="counts").awaitTermination()
        assert len(deployed_chains(job.registry.pipeline(job.name))["counts"]) > 1
    assert [None] * 6 == seen[:6]
    assert WRONG - 10 * MINUTE == job.commit().complete_ms
