"""External sinks of SQL pipelines, run by the real driver in this process. No JVM is needed."""

import datetime
import json
from contextlib import closing
from dataclasses import replace
from decimal import Decimal

import pyarrow.dataset
import pytest

from pipelines.config import names
from pipelines.config.settings import Settings
from pipelines.delivery.sql.runner import prepare_sink
from pipelines.plan.sink import sink_plan
from pipelines.sql import SqlError, parse_pipeline
from statestore.errors import InvalidConfig
from statestore.kafka.producer import TransactionalProducer
from tests.support.backfill.clock_changes import BERLIN, NEW_YORK, changes_s, process_zone
from tests.support.chains import ChainWorld
from tests.support.databases import PASSWORD
from tests.support.delivery.delta_reader import read_delta
from tests.support.waiting import await_

KINDS = ("postgres", "delta", "parquet")


def sink_of(kind, columns, properties, topic="results"):
    """The sink stage of a stream or table that has these columns and is in `topic`."""
    sql = f"""CREATE {kind} a ({columns}) WITH (kafka_topic='input', value_format='json');
              CREATE {kind} b WITH (kafka_topic='{topic}', {properties}) AS SELECT * FROM a;"""
    (stage,) = parse_pipeline(sql, pipeline="p").sinks
    return stage


class SinkWorld(ChainWorld):
    """Only the sink runs. The test writes the result topic."""

    def __init__(self, settings, name, monkeypatch, postgres, folder):
        sinks = {"postgres": postgres.url, "delta": f"delta+file://{folder}/d", "parquet": f"parquet+file://{folder}/p"}
        super().__init__(settings.model_copy(update={"sinks": sinks}), name, monkeypatch)
        self.postgres, self.folder = postgres, folder
        self.producer = TransactionalProducer(self.kafka, name, transactions=False)

    def deploy_sink(self, sink, kind, columns, more=""):
        self.sink = sink
        stage = sink_of(kind, columns, f"sink='{sink}', sink_table='{self.name}'{more}", self.sources[0])
        self.deploy([(stage, None)])

    def put(self, *records):
        for key, value in records:
            raw = value if value is None or isinstance(value, bytes) else json.dumps(value).encode()
            self.producer.produce(self.sources[0], key=key and key.encode(), value=raw)
        self.producer.flush()

    def rows(self):
        if self.sink == "postgres":
            found = self.postgres.sql(f"SELECT * FROM {self.name}")
            found = [tuple(bytes(each) if isinstance(each, memoryview) else each for each in row) for row in found]
            return sorted(found, key=repr)
        if self.sink == "delta":
            table = read_delta(self.folder / "d" / self.name)
        else:
            table = pyarrow.dataset.dataset(self.folder / "p" / self.name).to_table()
        return sorted((tuple(row.values()) for row in table.to_pylist(maps_as_pydicts="strict")), key=repr)

    def dead_letters(self):
        return sorted(
            dict(each.headers)["reason"].decode() for each in self.records(names.dead_letter_topic(self.name))
        )


@pytest.fixture
def world(settings, unique, monkeypatch, postgres, tmp_path):
    with closing(SinkWorld(settings, unique, monkeypatch, postgres, tmp_path)) as found:
        yield found


def kill_points(sink):
    return ["delivery.written", "write.in-publish" if sink == "parquet" else "write.before-commit"]


@pytest.mark.parametrize("sink", KINDS)
def test_a_table_is_upserted_and_tombstones_delete_wherever_the_sink_is_killed(world, sink):
    world.deploy_sink(sink, "TABLE", "k STRING PRIMARY KEY, n BIGINT, `Tags` ARRAY<STRING>")
    first, second = kill_points(sink)
    world.put(("a", {"n": 1}), ("b", {"n": 1}), ("a", {"n": 2}), ("c", {"n": 1}), ("d", {"n": 1}), ("d", None))
    world.run_killed(first)
    world.put(("b", None), ("c", {"n": 5, "Tags": ["x"]}), ("e", None), ("e", {"n": None}), (None, {"n": 9}))
    world.run_killed(second, passes=int(sink == "parquet") * 4)
    world.run()
    assert [("a", 2, None), ("c", 5, ["x"]), ("e", None, None)] == world.rows()
    assert ["key column k is null"] == world.dead_letters()


@pytest.mark.full
@pytest.mark.parametrize("zone", [BERLIN, NEW_YORK])
@pytest.mark.parametrize("column", ["timestamp", "timestamptz"])
def test_a_correction_reaches_only_its_own_hour_when_the_clocks_change(world, monkeypatch, column, zone):
    monkeypatch.setenv("PGTZ", zone)
    world.postgres.sql(f"CREATE TABLE {world.name} (k text PRIMARY KEY, t {column}, n bigint)")
    world.deploy_sink("postgres", "TABLE", "k STRING PRIMARY KEY, t TIMESTAMP, n BIGINT")
    hours_s = sorted(at_s - back_s for at_s in changes_s(zone) for back_s in (3600, 0))
    with process_zone(zone):
        world.put(*((str(each), {"t": each * 1000, "n": 0}) for each in hours_s))
        world.run()
        world.put((str(hours_s[0]), {"t": hours_s[0] * 1000, "n": 1}), (str(hours_s[2]), None))
        world.run()
    found = world.postgres.sql(f"SELECT extract(epoch FROM t), n FROM {world.name} ORDER BY k")
    assert [(hours_s[0], 1), (hours_s[1], 0), (hours_s[3], 0)] == found


@pytest.mark.full
@pytest.mark.parametrize("sink", KINDS)
def test_a_stream_of_every_type_is_appended_once(world, sink):
    columns = (
        "k STRING KEY, b BOOLEAN, i INT, d DOUBLE, m DECIMAL(5, 2), s STRING, e STRING, raw BYTES, ts TIMESTAMP, "
        "dt DATE, tm TIME, nested STRUCT<x INT, y MAP<STRING, INT>>"
    )
    world.deploy_sink(sink, "STREAM", columns)
    text = "'); DROP TABLE x; --\n\\.\n\",é%s?"
    value = {
        "b": True,
        "i": -1,
        "d": 0.1,
        "m": 1.5,
        "s": text,
        "e": "",
        "raw": "AP8=",
        "ts": 1500,
        "dt": 1,
        "tm": 60_000,
    }
    world.put(("full", {**value, "nested": {"x": 1, "y": {"z": 2}}}), ("tombstone", None), ("far", {"ts": 2**62}))
    world.run_killed("delivery.written")
    world.put(("nulls", {}), ("nulls", {}))
    world.run_killed(kill_points(sink)[1], passes=int(sink == "parquet"))
    world.run()
    times = (
        datetime.datetime(1970, 1, 1, 0, 0, 1, 500_000, datetime.UTC),
        datetime.date(1970, 1, 2),
        60_000 if sink == "delta" else datetime.time(0, 1),
    )
    full = ("full", True, -1, 0.1, Decimal("1.50"), text, "", b"\0\xff", *times, {"X": 1, "Y": {"z": 2}})
    assert [full, *[("nulls", *[None] * 11)] * 2] == world.rows()
    assert ["column ts is outside the range of a timestamp"] == world.dead_letters()


def test_rows_that_postgres_rejects_become_dead_letters_once(world):
    world.postgres.sql(f'CREATE TABLE {world.name} (k text PRIMARY KEY, "N" bigint CHECK ("N" > 0), "a %s?\'b" text)')
    world.deploy_sink("postgres", "TABLE", "k STRING PRIMARY KEY, n BIGINT, `a %s?'b` STRING")
    world.put(("a", {"n": 1, "a %s?'b": "x"}), ("b", {"n": 0}), ("c", {"a %s?'b": "\0"}), ("d", {"n": 4}))
    world.run_killed("delivery.written")
    world.run()
    assert [("a", 1, "x"), ("d", 4, None)] == world.rows()
    assert ["the sink rejected the row"] * 2 == [reason.partition(":")[0] for reason in world.dead_letters()]


def test_an_outage_shows_its_cause_and_loses_nothing(world):
    world.deploy_sink("postgres", "STREAM", "n BIGINT")
    chain = world.launch()
    world.put((None, {"n": 1}))
    assert chain.await_available(60)
    world.postgres.stop()
    try:
        world.put((None, {"n": 2}))
        await_("the cause is shown", lambda: "refused" in chain.waiting_for)
        assert PASSWORD not in chain.waiting_for
    finally:
        world.postgres.start()
    assert chain.await_available(60)
    assert ([(1,), (2,)], "") == (world.rows(), chain.waiting_for)


@pytest.mark.parametrize(
    ("existing", "problem"),
    [
        ("k text PRIMARY KEY", "column n is missing"),
        ("k text PRIMARY KEY, n integer", "column n is integer, but needs numeric(5,2)"),
        ("k text PRIMARY KEY, n numeric(9, 1)", "column n is numeric(9,1), but needs numeric(5,2)"),
        ("k text, n numeric, PRIMARY KEY (k, n)", "no primary key or unique index on (k)"),
        ("k text PRIMARY KEY, n numeric, x int NOT NULL", "column x is not in the query"),
        ("id serial PRIMARY KEY, k varchar(9) UNIQUE, n numeric, at timestamp NOT NULL DEFAULT now()", None),
    ],
)
def test_an_existing_postgres_table_must_fit(postgres, unique, existing, problem):
    postgres.sql(f"CREATE SCHEMA {unique}; CREATE TABLE {unique}.b ({existing})")
    plan = sink_plan(sink_of("TABLE", "k STRING PRIMARY KEY, n DECIMAL(5, 2)", f"sink='pg', sink_table='{unique}.b'"))
    try:
        found = prepare_sink(plan, Settings(sinks={"pg": postgres.url}))
    except InvalidConfig as error:
        found = problem if problem in str(error) else str(error)
    assert problem == found


@pytest.mark.full
@pytest.mark.parametrize("sink", ["delta", "parquet"])
def test_existing_files_must_fit_and_a_table_name_stays_below_the_sinks_folder(world, sink):
    world.deploy_sink(sink, "STREAM", "n BIGINT")
    world.put((None, {"n": 1}))
    world.run()
    other = sink_plan(sink_of("STREAM", "n STRING", f"sink='{sink}', sink_table='{world.name}'"))
    with pytest.raises(InvalidConfig, match="column n is int64, not string"):
        prepare_sink(other, world.settings)
    with pytest.raises(InvalidConfig, match="invalid folder name"):
        prepare_sink(replace(other, table="../elsewhere"), world.settings)
    with pytest.raises(InvalidConfig, match="not configured"):
        prepare_sink(replace(other, sink="unknown"), world.settings)


@pytest.mark.full
@pytest.mark.parametrize("sink", ["delta", "parquet"])
def test_a_table_is_written_to_s3(world, s3proxy, monkeypatch, sink):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    config = s3proxy.under("lake")
    s3 = {"s3_endpoint_url": config.endpoint_url, "s3_region": config.region, "s3_addressing": "path"}
    s3 |= {"s3_credentials_file": config.credentials_file, "sinks": {sink: f"{sink}+{config.url}/{sink[0]}"}}
    world.services = replace(world.services, settings=world.settings.model_copy(update=s3))
    world.folder = s3proxy.bucket_folder / "lake"
    world.deploy_sink(sink, "TABLE", "k STRING PRIMARY KEY, n BIGINT")
    world.put(("a", {"n": 1}), ("b", {"n": 1}))
    world.run_killed("delivery.written")
    world.put(("a", None), ("b", {"n": 2}))
    world.run()
    assert [("b", 2)] == world.rows()


@pytest.mark.parametrize(
    ("columns", "properties", "message"),
    [
        ("k STRING PRIMARY KEY, n INT", "sink_table='t'", "SINK_TABLE needs SINK"),
        ("k STRING PRIMARY KEY, n INT", "sink='postgresql://db/x'", "SINK must be a name"),
        ("k STRING PRIMARY KEY, n INT", "sink='pg', sink_interval='soon'", "SINK_INTERVAL 'soon' is not a duration"),
    ],
)
def test_a_wrong_sink_is_rejected(columns, properties, message):
    with pytest.raises(SqlError, match=message):
        sink_of("TABLE", columns, properties)
