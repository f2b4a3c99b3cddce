"""A query that finishes no batch while its input waits is never shown as healthy."""

import time
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.status import running_check
from ops.machine.environment import settings_now
from ops.observability.lag import PipelineLag, QueryLag
from ops.observability.verdict import verdicts
from pipelines.metastore.deploy import deployed_stages
from tests.support.batches import batch_row
from tests.support.ops.dagster_world import world

__all__ = ["world"]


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
