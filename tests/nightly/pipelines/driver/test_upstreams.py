"""A query does not run ahead of the queries and partitions that feed it. Drivers run as processes, with default settings."""

import json
from contextlib import ExitStack, closing

import confluent_kafka as ck
import pytest

from ops.drivers import control
from ops.observability.outcomes import driver_state
from statestore.kafka.admin import Admin
from tests.nightly.matrix.script import caught_up
from tests.support.feed import create_topic, read_topic
from tests.support.pipeline import PipelineUnderTest, settings_for
from tests.support.waiting import await_

pytestmark = pytest.mark.timeout(600)

START_MS, HOUR_MS = 1_700_000_000_000, 3_600_000
RAW = "CREATE STREAM raw (id STRING KEY, street STRING) WITH (kafka_topic='@_raw', value_format='json');"
RIDES = "CREATE STREAM rides (dock STRING, n INT) WITH (kafka_topic='@_rides', value_format='json');"
DOCKS = """CREATE TABLE docks WITH (kafka_topic='@_docks', emit='every-record') AS
  SELECT id, LATEST_BY_OFFSET(street) street FROM raw GROUP BY id;"""
GIVEN_DOCKS = (
    "CREATE TABLE docks (id STRING PRIMARY KEY, street STRING) WITH (kafka_topic='@_docks', value_format='json');"
)
JOIN = """CREATE STREAM located WITH (kafka_topic='@_located') AS
  SELECT dock, n, street FROM rides JOIN docks ON dock = id;"""
COUNTS = """CREATE TABLE counts WITH (kafka_topic='@_counts') AS
  SELECT dock, COUNT(*) AS n FROM {} WINDOW TUMBLING (SIZE 10 SECONDS) GROUP BY dock EMIT FINAL;"""


class World:
    """Pipelines of one service. `@` in their SQL stands for the test's own prefix of topics."""

    def __init__(self, home, kafka, prefix, stack):
        self.settings, self._kafka, self._prefix, self._stack = settings_for(home, kafka), kafka, prefix, stack
        self._producer = ck.Producer({"bootstrap.servers": kafka, "linger.ms": 0})
        for topic in ("raw", "rides", "back"):
            create_topic(kafka, f"{prefix}_{topic}", 2)

    def deploy(self, name, *statements, **changed):
        sql, settings = "\n".join(statements).replace("@", self._prefix), self.settings.model_copy(update=changed)
        return self._stack.enter_context(closing(PipelineUnderTest(settings, f"{self._prefix}_{name}", sql)))

    def send(self, topic, partition, time, key=None, **value):
        self._producer.produce(f"{self._prefix}_{topic}", json.dumps(value), key, partition, timestamp=START_MS + time)
        assert self._producer.flush(60) == 0

    def send_docks(self, time=0, street="Elm"):
        for number in range(20):
            self.send("raw", number % 2, time + number, f"d{number}", street=street)

    def send_rides(self, time=HOUR_MS, count=100):
        for number in range(count):
            self.send("rides", number % 2, time + number, dock=f"d{number % 20}", n=number)

    def values(self, topic):
        return [json.loads(each.value()) for each in read_topic(self._kafka, f"{self._prefix}_{topic}")]

    def letters(self, pipeline):
        return read_topic(self._kafka, f"{pipeline.name}-dead-letters")

    def catch_up(self, *pipelines):
        for each in pipelines:
            await_(
                "the end of the input",
                lambda each=each: caught_up(each.name, each.settings, each.registry),
                120,
                tail=each.tail,
            )


@pytest.fixture
def world(tmp_path, kafka, unique):
    with ExitStack() as stack:
        yield World(tmp_path / "home", kafka, unique, stack)


@pytest.mark.parametrize("until_end", [False, True])
def test_a_stream_joins_a_table_that_its_own_file_derives(world, unique, until_end):
    world.send_docks()
    world.send_rides()
    pipeline = world.deploy("all", RAW, RIDES, DOCKS.replace(", emit='every-record'", ""), JOIN)
    if until_end:
        assert pipeline.run_until_end() == 0, pipeline.tail()
    else:
        pipeline.start()
        world.catch_up(pipeline)
    assert list(range(100)) == sorted(row["N"] for row in world.values("located"))
    # Otherwise the broker may compact versions away before the join has read them.
    configs = Admin(world.settings.kafka_config()).configs(f"{unique}_docks")
    assert int(configs["min.compaction.lag.ms"]) == 24 * HOUR_MS and int(configs["segment.ms"]) > 10 * START_MS


def test_rows_inserted_into_a_stream_with_a_backlog_of_its_own_are_not_late(world, kafka, unique):
    for number in range(1500):
        world.send("back" if number % 3 else "rides", 0, 20 * number, dock="d", n=number)
    # A string in the state makes the first round smaller than the backlog.
    counts = """CREATE TABLE counts WITH (kafka_topic='@_counts') AS SELECT dock, COUNT(*) AS n, MAX(dock) AS top
      FROM rides WINDOW TUMBLING (SIZE 1 SECOND, GRACE PERIOD 0 SECONDS) GROUP BY dock;"""
    pipeline = world.deploy("p", RIDES, RIDES.replace("rides", "back"), "INSERT INTO rides SELECT * FROM back;", counts)
    assert pipeline.run_until_end() == 0, pipeline.tail()
    windows = {each.key(): json.loads(each.value())["N"] for each in read_topic(kafka, f"{unique}_counts")}
    assert ([50] * 30, []) == (list(windows.values()), world.letters(pipeline))


def test_an_upstream_with_unread_input_holds_its_reader_and_is_named(world):
    world.send_docks()
    world.send_rides()
    upstream, reader = world.deploy("up", RAW, DOCKS), world.deploy("down", RIDES, GIVEN_DOCKS, JOIN)

    def shows(state):
        text = (
            f"query located is waiting for query docks of pipeline {upstream.name}, which {state} and has unread input"
        )
        await_(text, lambda: text == control.status(reader.registry, reader.name).error, 60, tail=reader.tail)
        assert text.lower() == driver_state(control.status(reader.registry, reader.name), recovering=False)[1].lower()

    reader.start()
    shows("was never started")
    assert [] == world.values("located")
    assert upstream.run_until_end() == 0, upstream.tail()
    world.catch_up(reader)
    assert 100 == len(world.values("located"))

    # It is stopped, but has caught up.
    world.send_rides(2 * HOUR_MS, 10)
    world.catch_up(reader)
    assert 110 == len(world.values("located"))
    await_("no trouble", lambda: not control.status(reader.registry, reader.name).error)

    world.send_docks(3 * HOUR_MS, "Oak")
    world.send_rides(4 * HOUR_MS, 10)
    shows("is stopped")
    upstream.start()
    world.catch_up(upstream, reader)
    assert 10 == sum(row["STREET"] == "Oak" for row in world.values("located"))


def test_a_run_to_the_end_waits_for_an_upstream_two_pipelines_away_and_names_it(world):
    world.send_docks()
    world.send_rides()
    first = world.deploy("first", RAW, "CREATE STREAM copied WITH (kafka_topic='@_copied') AS SELECT * FROM raw;")
    second = world.deploy("second", RAW.replace("@_raw", "@_copied"), DOCKS)
    reader = world.deploy("third", RIDES, GIVEN_DOCKS, JOIN, upstream_wait_s=0)
    assert reader.run_until_end() != 0
    assert f"waiting for query copied of pipeline {first.name}, which was never started" in reader.tail()

    reader.settings = world.settings
    reader.start(until_end=True)
    for each in (second, first):
        each.start()
    assert reader.process.wait(240) == 0, reader.tail()
    assert 100 == len(world.values("located"))


def test_a_live_stream_sees_each_version_of_a_table_of_another_pipeline(world):
    upstream, reader = world.deploy("up", RAW, DOCKS), world.deploy("down", RIDES, GIVEN_DOCKS, JOIN)
    for each in (upstream, reader):
        each.start()
        each.await_running()
    # Input goes on until the reader has written several times, so it is not starved by an upstream that is never idle.
    number = 0
    while len(reader.registry.batches(pipeline=reader.name)) < 6:
        for _ in range(20):
            number += 1
            world.send("raw", number % 2, 2 * number, f"d{number % 6}", street=str(number))
            world.send("rides", number % 2, 2 * number + 1, dock=f"d{number % 6}", n=number)
    world.catch_up(upstream, reader)
    found = sorted((row["N"], int(row["STREET"])) for row in world.values("located"))
    assert [(each, each) for each in range(1, number + 1)] == found


def test_queries_that_feed_each_other_in_a_cycle_do_not_wait_for_each_other(world):
    def hop(source, target):
        return f"INSERT INTO {target} SELECT dock, n + 1 AS n FROM {source} JOIN streets ON dock = id WHERE n < 4;"

    streets = GIVEN_DOCKS.replace("docks", "streets", 1).replace("@_docks", "@_raw")
    streams = [
        f"CREATE STREAM {name} (dock STRING KEY, n INT) WITH (kafka_topic='@_{name}', value_format='json');"
        for name in ("rides", "back")
    ]
    world.send_docks()
    world.send("rides", 0, HOUR_MS, "d1", N=0)
    pipelines = [
        world.deploy(name, streets, *streams, hop(*way))
        for name, way in (("there", ("rides", "back")), ("back", ("back", "rides")))
    ]
    for each in pipelines:
        each.start()
    await_("four hops", lambda: [0, 2, 4] == sorted(row["N"] for row in world.values("rides")), 120, tail=each.tail)


@pytest.mark.parametrize("source", ["rides", "moved"])
def test_a_partition_that_is_25_seconds_behind_loses_no_record(world, source):
    layer = "CREATE STREAM moved AS SELECT dock, n FROM rides PARTITION BY dock;" if source == "moved" else ""
    pipeline = world.deploy("p", RIDES, layer, COUNTS.format(source))
    pipeline.start()
    pipeline.await_running()
    for second in range(0, 40, 5):
        world.send("rides", 0, 1000 * second, dock="d")
    pipeline.await_("the first window is read", pipeline.batches)
    for second in (1, 6, 11, 16):
        world.send("rides", 1, 1000 * second, dock="d")
    for partition in (0, 1):
        world.send("rides", partition, 40_000, dock="end")
    await_("four windows", lambda: len(world.values("counts")) == 4, 60, tail=pipeline.tail)
    assert ([2, 2, 4, 4], []) == (sorted(row["N"] for row in world.values("counts")), world.letters(pipeline))


def test_an_idle_partition_stops_holding_windows_open(world):
    world.send("rides", 1, 0, dock="d")
    for second in range(0, 40, 5):
        world.send("rides", 0, 1000 * second, dock="d")
    pipeline = world.deploy("p", RIDES, COUNTS.format("rides"), max_partition_idle_s=1.0)
    pipeline.start()
    await_("three windows", lambda: len(world.values("counts")) == 3, 60, tail=pipeline.tail)
    assert [2, 2, 3] == sorted(row["N"] for row in world.values("counts"))
    assert "partition is idle" in pipeline.tail(200)
