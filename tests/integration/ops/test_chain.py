"""A table is behind while input waits upstream of it. The broker is real, and the tests write what drivers report."""

import html
import json
import time
from dataclasses import replace
from types import SimpleNamespace

import dagster as dg
import psutil
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import update
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster import check_sensor, drift
from ops.dagster.reported import InstanceHistory
from ops.observability.verdict import verdicts
from ops.routes.lag_routes import lag_routes
from pipelines.metastore.embedded import deploy, execute, set_desired_state
from pipelines.metastore.registry import RUNNING, DriverRow
from pipelines.metastore.statement import describe_pipeline
from pipelines.reads.backlog import BacklogReader
from tests.integration.ops.test_lag import on_spark, stopped
from tests.support.batches import batch_row
from tests.support.ops.dagster_world import instance
from tests.support.ops.status_views import page_html, plain

__all__ = ["instance", "stopped"]
HOUR_S = 3600
ERROR = "no price for alice"


class Lake:
    """The topic `orders` ─► bronze ─► silver ─► gold, each a pipeline with the query `q`. All have read everything."""

    def __init__(self, world):
        self.world, self.settings, self.registry = world, world.settings, world.registry
        self.add("bronze", ("subscribe", world.orders))
        self.add("silver", self.table("bronze"))
        self.add("gold", self.table("silver"), writes=(("delta", "s3://lake/gold", "exactly-once", ""),))

    def name(self, layer):
        return f"{layer}_{self.world.name}"

    def table(self, layer):
        return "table", f"s3://lake/{layer}"

    def add(self, layer, *sources, **fields):
        record = replace(on_spark("q", *sources, outputs=(self.table(layer)[1],)), **fields)
        self.world.deploy_queries(self.name(layer), record)
        self.has_read(layer, read_until=time.time() - 2 * HOUR_S)
        self.run(layer)

    def has_read(self, layer, **position):
        self.world.has_read("q", pipeline=self.name(layer), **position)

    def run(self, layer, state="running", error="", **progress):
        name, process = self.name(layer), psutil.Process()
        if state in ("running", "starting"):
            set_desired_state(name, RUNNING, self.settings, self.registry)
        own = {"pid": process.pid, "process_started": process.create_time(), "host": "here"}
        if state not in ("running", "starting"):
            own["process_started"] = 1.0
        self.registry.driver_started(name, **own)
        self.registry.driver_seen(name, **own, state=state, error=error, servers=[], progress=progress or None)

    def stop(self, layer, state="stopped"):
        set_desired_state(self.name(layer), "stopped", self.settings, self.registry)
        self.run(layer, state)

    def writes(self, layer, age_s):
        self.registry.add_batch(batch_row(self.name(layer), "q", 0, records=3, finished_at=time.time() - age_s))

    def order(self, age_s):
        self.world.send(self.world.orders, round(1000 * (time.time() - age_s)))

    def verdict(self, layer="gold"):
        return verdicts(self.settings, self.registry, [self.name(layer)])[self.name(layer)]

    def shown(self, layer="gold"):
        verdict = self.verdict(layer)
        return verdict.health, *(
            each.replace(f"_{self.world.name}", "") for each in (verdict.headline, verdict.lag_text)
        )

    def get(self, path):
        served = FastAPI()
        served.include_router(lag_routes(self.settings))
        served.state.registry = self.registry
        return TestClient(served).get(path).text


@pytest.fixture
def lake(stopped, monkeypatch):
    lake = Lake(stopped)
    monkeypatch.setattr("ops.cli.status.settings_of_here", lambda: lake.settings)
    return lake


def test_a_stopped_pipeline_delays_those_downstream_once_it_has_unread_input(lake):
    lake.stop("bronze")
    assert ("ok", "Running", "caught up") == lake.shown()
    lake.order(age_s=HOUR_S)
    for layer in ("silver", "gold"):
        assert ("warning", "Running, behind bronze", "1 h 0 min, at bronze.q") == lake.shown(layer)
    cause = f"Input waits at {lake.name('bronze')}.q, which is stopped. Run rollforward start {lake.name('bronze')}."
    for command in (["status"], ["status", lake.name("gold")]):
        assert cause in plain(CliRunner().invoke(app, command).stdout)

    # Its own failure comes first.
    lake.run("gold", error=ERROR, trouble="retrying")
    assert ("failing", "Failing", "1 h 0 min, at bronze.q") == lake.shown()
    shown = plain(CliRunner().invoke(app, ["status", lake.name("gold")]).stdout)
    assert shown.lower().index(ERROR) < shown.index(cause)


def test_a_failing_pipeline_is_named_everywhere_and_only_it_pages(lake, instance, monkeypatch):
    monkeypatch.setattr(drift, "evaluations", lambda *_: {})
    gold, silver = lake.name("gold"), lake.name("silver")

    def checks():
        events = check_sensor.tick(lake.settings, InstanceHistory(instance), None).asset_events
        for event in events:
            instance.report_runless_asset_event(event)
        return {(len(each.asset_key.path), each.check_name): each for each in events if each.asset_key.path[0] == gold}

    # Gold's query has the checks, and so has the table that its function writes.
    assert [True] * 6 == [each.passed for each in checks().values()]
    assert {} == checks()
    lake.writes("bronze", age_s=120)
    lake.run("silver", error=ERROR, trouble="retrying")
    assert ("warning", "Running, behind silver", "2 min, at silver.q") == lake.shown()
    assert ERROR in lake.verdict().cause
    changed = checks()
    assert {(2, "fresh"), (3, "fresh"), (2, "lag"), (3, "lag")} == changed.keys()
    assert (False, dg.AssetCheckSeverity.WARN) == (changed[3, "fresh"].passed, changed[3, "fresh"].severity)

    public, status = html.unescape(page_html(lake.settings, shows_errors=False)), lake.get("/status")
    assert f"Input waits at {silver}.q, which is failing." in public and "alice" not in public + status
    assert f'<b>silver</b> from <a href="#{silver}">' in public and "<b>gold</b>" in public
    upstream = next(each["upstream"] for each in json.loads(status) if each["pipeline"] == gold)
    assert (silver, "q", "failing", 2) == (
        *(upstream[n] for n in ("pipeline", "query", "reason")),
        upstream["lag_s"] // 60,
    )
    firing = [
        line for line in lake.get("/metrics").splitlines() if "pipeline_failing{" in line and line.endswith("1.0")
    ]
    assert [True] == [silver in line for line in firing]


def test_a_slow_pipeline_counts_only_past_its_limits_and_its_trigger(lake):
    lake.order(age_s=200)
    assert ("ok", "Running", "caught up") == lake.shown()
    lake.writes("bronze", age_s=900)
    assert ("warning", "Running, behind silver", "15 min, at silver.q") == lake.shown()
    assert "past its lag limits" in lake.verdict().cause
    lake.run("silver", queries=[{"query": "q", "interval_s": HOUR_S}])
    assert ("ok", "Running", "caught up") == lake.shown()


def test_a_query_that_keeps_up_with_old_event_times_is_not_behind(lake):
    lake.order(age_s=HOUR_S)
    lake.writes("bronze", age_s=2)
    assert ["ok", "ok"] == [lake.shown(layer)[0] for layer in ("bronze", "gold")]
    for _ in range(3):
        lake.order(age_s=HOUR_S)
    assert "Running, behind bronze" == lake.shown()[1]


def test_a_querys_own_older_input_is_not_blamed_on_another(lake):
    lake.writes("silver", age_s=HOUR_S)
    lake.writes("bronze", age_s=60)
    lake.stop("silver")
    assert ("1 h 0 min (about 3 records)", 1) == (lake.shown()[2], lake.verdict().delay.seconds // 60)


def test_a_failed_measurement_upstream_is_unknown(lake, monkeypatch):
    measure = BacklogReader.backlogs

    def failing(reader, row, reports):
        if row.name == lake.name("bronze"):
            raise TimeoutError
        return measure(reader, row, reports)

    monkeypatch.setattr(BacklogReader, "backlogs", failing)
    lake.stop("bronze")
    assert ("warning", "Running, may be behind bronze", "unknown, at bronze.q") == lake.shown()


def test_the_slowest_hop_of_a_diamond_is_named_with_the_oldest_input_and_a_cycle_ends(lake):
    lake.add("other", lake.table("bronze"), lake.table("joined"))
    lake.add("joined", lake.table("silver"), lake.table("other"))
    lake.writes("bronze", age_s=600)
    lake.writes("bronze", age_s=60)
    lake.has_read("silver", read_until=time.time() - 300)
    for layer in ("silver", "other"):
        lake.stop(layer)
    assert ("warning", "Running, behind other", "10 min, at other.q") == lake.shown("joined")
    assert ("warning", "Running, behind silver", "1 min, at silver.q") == lake.shown("gold")
    lake.order(age_s=240)
    assert "4 min, at silver.q" == lake.shown("gold")[2]


def test_a_topic_links_sql_and_scripts(lake):
    name, result = lake.name("sql"), f"{lake.world.name}-copied"
    sql = f"""CREATE STREAM paid (id INT) WITH (kafka_topic='{lake.world.payments}', value_format='json');
        CREATE STREAM copied WITH (kafka_topic='{result}') AS SELECT id FROM paid;"""
    deploy(sql, name, lake.settings, lake.registry)
    lake.add("matched", ("subscribepattern", f"{lake.world.name}-cop.*"), topic=f"{result[:-6]}passed")
    lake.add("last", ("subscribe", f"{result[:-6]}passed"), topics=(f"{result[:-6]}passed",))
    lake.world.send(lake.world.payments, round(1000 * (time.time() - 90)))
    for layer in ("matched", "last"):
        assert ("warning", "Running, behind sql", "1 min, at sql.copied") == lake.shown(layer)
    assert "ok" == lake.shown("gold")[0]


def test_an_unknown_lag_upstream_is_never_caught_up(lake):
    # As during the first read of a table.
    lake.has_read("silver", read_until=None)
    assert ("ok", "Running", "unknown, at silver.q") == lake.shown()
    lake.stop("silver")
    assert ("warning", "Running, may be behind silver", "unknown, at silver.q") == lake.shown()


def test_a_scheduled_script_is_behind_only_after_a_missed_tick(lake, monkeypatch):
    lake.order(age_s=HOUR_S)
    lake.stop("bronze", "finished")
    assert "has finished, and has no schedule" in lake.verdict().cause
    daily = {"cron": f"0 {(time.gmtime().tm_hour + 12) % 24} * * *", "timezone": "UTC"}
    execute(describe_pipeline(lake.name("bronze"), [], daily, starts=False), lake.settings)
    assert ("ok", "Running", "caught up") == lake.shown()
    # The ticks before it got its schedule do not count.
    with lake.registry.engine.begin() as connection:
        connection.execute(update(DriverRow).filter_by(state="finished").values(heartbeat_at=time.time() - 25 * HOUR_S))
    assert "ok" == lake.shown()[0]
    with monkeypatch.context() as later:
        later.setattr("ops.observability.stalls.time", SimpleNamespace(time=lambda: time.time() + 13 * HOUR_S))
        assert "has missed a tick of its schedule" in lake.verdict().cause
    lake.run("bronze")
    assert ["ok", "ok"] == [lake.shown(layer)[0] for layer in ("bronze", "gold")]
