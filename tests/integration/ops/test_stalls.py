"""A query that finishes no batch while its input waits is never shown as healthy."""

import time
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.status import running_check
from ops.drivers import control
from ops.machine.environment import settings_now
from ops.observability.health import verdict_findings
from ops.observability.lag import PipelineLag, QueryLag
from ops.observability.verdict import verdicts
from pipelines.metastore.deploy import deployed_stages
from tests.support.batches import batch_row
from tests.support.ops.dagster_world import living_driver, world

__all__ = ["living_driver", "world"]


@pytest.fixture
def judged(world, monkeypatch):
    """The verdict on a pipeline with a query `busy`, which keeps up, and a query `cities` with these times."""

    def judge(waited_s=100, silent_s=100, driver_s=1000, interval_s=None):
        world.deploy("sales")
        (stage,) = (each.stage for each in deployed_stages(world.registry.pipeline("sales")))
        stages = [replace(stage, query="busy"), replace(stage, interval_s=interval_s)]
        deployed = [SimpleNamespace(stage=each) for each in stages]
        monkeypatch.setattr("pipelines.metastore.deploy.deployed_stages", lambda _: deployed)
        queries = (QueryLag(query="busy", offsets=1, seconds=1), QueryLag(query="cities", offsets=9, seconds=waited_s))
        lags = {"sales": PipelineLag(offsets=10, seconds=waited_s, queries=queries)}
        monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_: lags)
        for query, age_s in (("busy", 0), ("cities", silent_s)):
            if age_s is not None:
                world.registry.add_batch(batch_row("sales", query, 0, finished_at=time.time() - age_s))
        world.driver_row("sales", psutil.Process(), age_s=driver_s)
        return verdicts(settings_now(), world.registry)["sales"]

    return judge


def test_status_and_dagster_name_a_stalled_query_beside_a_busy_one(judged):
    check = running_check(judged())
    assert (False, "WARN") == (check["passed"], check["severity"].value)
    for shown in (check["description"], CliRunner().invoke(app, ["status"]).output):
        assert "the next batch of cities is over" in " ".join(shown.split())


@pytest.mark.parametrize(
    ("times", "headline"),
    [
        ({"waited_s": 60}, "Running"),
        ({"waited_s": 61}, "Running, no recent batch"),
        ({"waited_s": None}, "Running"),
        ({"silent_s": None}, "Running, no recent batch"),
        ({"silent_s": 5}, "Running"),
        ({"driver_s": 5}, "Running"),
        ({"interval_s": 40}, "Running"),
        ({"interval_s": 39}, "Running, no recent batch"),
        ({"waited_s": 900, "silent_s": 5}, "Running, far behind"),
        ({"waited_s": 900, "silent_s": 900}, "Running, no recent batch"),
    ],
    ids=str,
)
def test_a_stall_needs_waiting_input_and_a_late_batch(judged, times, headline):
    assert headline == judged(**times).headline


def test_a_long_batch_interval_is_no_stall(judged, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_BATCH_INTERVAL_S", "50")
    assert "ok" == judged().health


@pytest.mark.parametrize(
    ("facts", "waited_s", "headline", "behind"),
    [
        ({}, 0, "Running", "caught up"),
        ({}, None, "Running", "lag unknown"),
        ({"interval_s": 3600}, 900, "Running", "1 record behind"),
        ({"interval_s": 300}, 900, "Running, no recent batch", "1 record behind"),
        ({"open_s": 200}, 200, "Running", "1 record behind"),
        ({"open_s": 900}, 900, "Running, in a long batch", "1 record behind"),
        ({"open_s": 70, "silent_s": 70}, 0, "Running, no recent batch", "stalled"),
        ({"open_s": 310, "silent_s": 310, "of a later release": 1}, None, "Failing", "stalled"),
    ],
    ids=str,
)
def test_a_query_on_spark_is_judged_by_its_reported_facts(world, monkeypatch, facts, waited_s, headline, behind):
    world.deploy("sales")
    world.driver_row("sales", psutil.Process(), age_s=1000, progress={"queries": [{"query": "silver", **facts}]})
    lag = QueryLag(query="silver", offsets=waited_s and 1, seconds=waited_s)
    lags = {"sales": PipelineLag(offsets=lag.offsets or 0, queries=(lag,))}
    monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_: lags)
    verdict = verdicts(settings_now(), world.registry)["sales"]
    assert (headline, behind) == (verdict.headline, verdict.behind)


def test_a_hang_needs_recovery_but_is_not_blamed_on_a_successor_that_reports_nothing(world, living_driver):
    world.deploy("sales")
    hung = {"query": "q", "silent_s": 301, "line": "job.py:7 in write"}
    world.driver_row("sales", psutil.Process(), progress={"queries": [hung]})
    cause = "query q has made no progress for 300 s, at job.py:7 in write"
    assert cause == control.status(world.registry, "sales").needs_recovery
    world.driver_row("sales", living_driver)
    assert "" == control.status(world.registry, "sales").needs_recovery
    assert world.registry.driver("sales").progress


@pytest.mark.parametrize(
    ("lag", "facts", "passed"),
    [
        (5, {}, False),
        (5, {"interval_s": 3600}, True),
        (None, {}, True),
        (None, {"open_s": 301}, False),
        (0, {"open_s": 31, "silent_s": 31, "timeout_s": 30}, False),
    ],
)
def test_fresh_allows_for_the_trigger_and_sees_a_stall_without_a_lag(world, monkeypatch, lag, facts, passed):
    world.deploy("sales")
    world.driver_row("sales", psutil.Process(), age_s=1000, progress={"queries": [{"query": "q", **facts}]})
    lags = {"sales": PipelineLag(offsets=lag, queries=(QueryLag(query="q", offsets=lag, seconds=lag and 1000),))}
    monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_: lags)
    fresh, *_ = verdict_findings(settings_now(), verdicts(settings_now(), world.registry)["sales"], "q")
    assert passed == fresh.passed
