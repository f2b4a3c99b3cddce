"""After failures, kills and changes, a job has the rows that it has on Spark, or stops with a clear error.

ROLLFORWARD_SEEDS=0-99 runs those generated histories in place of the usual ones.
"""

import hashlib
import json
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from datetime import datetime
from pprint import pprint

import pytest
from confluent_kafka import Producer
from pyspark.errors import StreamingQueryException
from structlog.testing import capture_logs

from ops.actions.reset import reset_all
from ops.machine.environment import script_jars
from pipelines.admin.reset import Target
from pipelines.script_runtime.arrow_batches.query import ArrowBatches, Thresholds
from statestore.errors import InvalidInput
from statestore.failpoints import LAKE_CHECKPOINT_POINTS
from statestore.kafka.admin import Admin
from tests.support.differential.histories import DELETIONS, GROWS, RECREATED, SINK_FAILS, history_of
from tests.support.differential.operated import AFTER_WRITE, OnRollforward, OnSpark
from tests.support.differential.session import seeds, start_comparison_session

USUAL = "2,23,83"
LONG = "x" * 300


class World:
    """A source topic, and jobs that read it."""

    def __init__(self, session, settings, topic, folder, exits):
        self.settings, self.topic, self.partitions = settings, topic, 1
        self.admin = Admin(settings.kafka_config())
        self.admin.create(topic, partitions=1, settings={})
        self._session, self._folder, self._exits = session, folder, exits

    def job(self, kind=OnRollforward, folder="ours", **options):
        job = kind(self._session, self.settings, self.topic, self._folder / folder, **options)
        return self._exits.enter_context(closing(job))

    def configure(self, **settings):
        self.settings = self.settings.model_copy(update=settings)

    def send(self, *values):
        producer = Producer({"bootstrap.servers": self.settings.bootstrap_servers})
        for number, value in enumerate(values):
            text = value if isinstance(value, str) else json.dumps(value)
            producer.produce(self.topic, text.encode(), partition=number % self.partitions)
        assert 0 == producer.flush(30)

    def apply(self, event, jobs):
        if event == GROWS:
            self.partitions += 1
            self.admin.add_partitions(self.topic, self.partitions)
        elif event == RECREATED:
            self.admin.delete([self.topic])
            self.admin.await_gone(self.topic)
            self.admin.create(self.topic, partitions=self.partitions, settings={})
        for job in jobs:
            job.delete(*DELETIONS.get(event, ()))


@pytest.fixture(scope="module")
def session(machine, tmp_path_factory):
    # Compiling a stage takes longer than running it on so few rows.
    options = {"spark.sql.codegen.wholeStage": "false"}
    return start_comparison_session(machine, tmp_path_factory.mktemp("spark"), script_jars([]), options)


@pytest.fixture
def world(session, defaults, unique, tmp_path):
    with ExitStack() as exits:
        yield World(session, defaults, unique, tmp_path, exits)


def play(job, step):
    if step.version:
        job.deploy(step.version)
    if step.fault == SINK_FAILS:
        # A file sink does not fail on a batch without rows.
        with job.broken_sink(), suppress(StreamingQueryException):
            job.run()
    elif step.fault:
        job.run_killed(step.fault)
    else:
        job.run()


@pytest.mark.parametrize("seed", seeds(USUAL))
def test_a_generated_history_gives_sparks_rows_or_a_clear_error(world, seed, record_property):
    history = history_of(seed)
    pprint(history, width=200)
    world.configure(batch_attempts=1)
    if history.splits_triggers:
        world.configure(max_records_per_batch=3)
    options = {"sink": history.sink, "mode": history.mode}
    ours, spark = jobs = [world.job(**options), world.job(OnSpark, "spark", **options)]
    for number, step in enumerate(history.rounds):
        world.apply(step.event, jobs)
        world.send(*step.records)
        if step.event == RECREATED or "checkpoint" in DELETIONS.get(step.event, ()):
            cause = "recreated" if step.event == RECREATED else "checkpoint was deleted"
            with pytest.raises((InvalidInput, StreamingQueryException), match=f"{cause}.*hint: "):
                play(ours, replace(step, fault=""))
            assert spark.counted_rows() == ours.counted_rows()
            record_property("error", cause)
            return
        for job in jobs:
            play(job, step)
        assert spark.counted_rows() == ours.counted_rows(), f"after round {number}"
    assert ours.rows()


def run_into_broken_sink(job):
    with job.broken_sink(), pytest.raises(StreamingQueryException, match="the sink failed"):
        job.run()


def payments(*columns):
    parsed = "from_json(v, 'shop string, card string, ms long') AS r"
    return lambda values: values.selectExpr(parsed).select("r.*").selectExpr("shop AS part", *columns)


def distinct(values):
    return copied(values.dropDuplicates())


def copied(values):
    return values.selectExpr("'a' AS part", "v")


def letters(job):
    return "".join(sorted(row["v"] for row in job.rows()))


def test_old_values_never_get_new_names_or_types(world):
    job = world.job()
    job.deploy(payments("card", "ms"))
    world.send({"shop": "a", "card": "1234", "ms": 1767225600000})
    run_into_broken_sink(job)
    # The deployed code builds another query, as it may from a configuration file.
    for columns in [("md5(card) AS card_hash", "ms"), ("card", "timestamp_millis(ms) AS ms")]:
        job.version = payments(*columns)
        with pytest.raises(StreamingQueryException, match="have other columns"):
            job.run()
    job.deploy(payments("md5(card) AS card_hash", "timestamp_millis(ms) AS paid_at"))
    job.run()
    paid_at = datetime.fromisoformat("2026-01-01")
    assert [{"part": "a", "card_hash": hashlib.md5(b"1234").hexdigest(), "paid_at": paid_at}] == job.rows()


@pytest.mark.parametrize("has_state", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_fix_reaches_the_rows_that_the_sink_has_rejected(world, has_state):
    def pages(part, condition="true"):
        return lambda rows: (
            (rows.dropDuplicates() if has_state else rows).where(condition).selectExpr(f"{part} AS part", "1 AS n")
        )

    job = world.job()
    job.deploy(pages("v"))
    world.send("home", LONG, "cart")
    with pytest.raises(StreamingQueryException, match="the sink failed"):
        job.run()
    job.deploy(pages("left(v, 50)") if has_state else pages("v", "length(v) < 50"))
    job.run()
    assert ["cart", "home", *[LONG[:50]] * has_state] == sorted(row["part"] for row in job.rows())


@pytest.mark.full
def test_a_fix_reaches_rejected_rows_of_a_query_on_sparks_checkpoint(world, monkeypatch):
    def pages(condition):
        return lambda rows: rows.where(condition).selectExpr("v AS part", "1 AS n")

    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds(0, 0, 0))
    job = world.job()
    job.deploy(pages("true"), on_engine=False)
    world.send("home", LONG, "cart")
    with pytest.raises(StreamingQueryException):
        job.run()
    job.deploy(pages("length(v) < 50"), on_engine=False)
    job.run()
    assert ["cart", "home"] == sorted(row["part"] for row in job.rows())


@pytest.mark.full
@pytest.mark.parametrize("version", [distinct, copied])
def test_a_deleted_checkpoint_stops_the_query_until_it_is_continued_or_reset(world, version):
    def delete(*folders):
        job.delete(*folders)
        with pytest.raises(InvalidInput, match=f"rollforward reset {job.name} --query q --to earliest"):
            job.run()

    job = world.job()
    job.deploy(version)
    world.send("a")
    job.run()
    world.send("b")
    delete("checkpoint")
    job.checkpoint.mkdir()
    (job.checkpoint / "continue").touch()
    job.run()
    assert "ab" == letters(job)
    world.send("c")
    delete("checkpoint", "out")
    job.stop()
    reset_all(job.registry, job.settings, job.name, "q", Target("earliest"), dry_run=False)
    job.run()
    assert "abc" == letters(job)


def test_a_file_sink_can_have_the_checkpoint_in_its_own_folder(world):
    job = world.job()
    job.checkpoint = job.out
    job.deploy(distinct)
    for values in ("ab", "bc"):
        world.send(*values)
        job.run()
    assert "abc" == letters(job)


@pytest.mark.full
def test_spark_repeats_a_failed_first_batch_that_began_at_the_latest_offsets(world):
    world.send("a")
    ours, spark = jobs = [world.job(start="latest"), world.job(OnSpark, start="latest")]
    for job in jobs:
        job.deploy(copied)
    world.send("b", "c")
    run_into_broken_sink(ours)
    spark.run()
    assert "bc" == letters(spark)


def test_spark_repeats_such_a_batch_that_arrow_could_not_write(world, monkeypatch):
    monkeypatch.setattr(ArrowBatches, "thresholds", Thresholds(0, 0, 0))
    world.send("a")
    ours, spark = world.job(start="latest"), world.job(OnSpark, start="latest")
    ours.deploy(copied, on_engine=False)
    spark.deploy(copied)
    world.send("b", "c")
    with ours.broken_sink(), capture_logs() as events, pytest.raises(StreamingQueryException):
        ours.run()
    assert "could not use Arrow; Spark writes the batch" in [each["event"] for each in events]
    spark.run()
    assert "bc" == letters(spark)


@pytest.mark.full
@pytest.mark.parametrize("point", ["delivery.before-write", *LAKE_CHECKPOINT_POINTS, AFTER_WRITE])
def test_a_new_name_moves_a_stateless_query_with_an_undelivered_batch_off_the_engine(world, point):
    job = world.job()
    job.deploy(copied)
    world.send("a")
    job.run()
    world.send("b")
    job.run_killed(point)
    world.send("c")
    job.query_name = "moved"
    job.deploy(copied, on_engine=False)
    job.run()
    assert "abc" == letters(job)
