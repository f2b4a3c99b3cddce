"""The JSON of `status`, `top` and `GET /status` keeps every field and value that release 0.6.0 gave."""

import json
from pathlib import Path

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from typer.testing import CliRunner

from ops.cli.main import app
from ops.machine.environment import settings_now
from ops.observability.lag import PipelineLag, QueryLag
from ops.routes.lag_routes import lag_routes
from tests.support.batches import batch_row
from tests.support.ops.dagster_world import living_driver, world

__all__ = ["living_driver", "world"]
GOLDEN = Path(__file__).parent / "golden"
FAILED = "batch failed query=`cities` error=`KeyError: `a`` fault=`tls`; hint: repair it"
# Only the types of these are compared.
VARYING = {"pid", "host", "heartbeat_age_s", "age_s"}


@pytest.fixture
def pids(world, living_driver, monkeypatch):
    names = ("dead", "failed", "healthy", "new", "restarting", "retrying")
    lag = PipelineLag(offsets=3, seconds=2, queries=(QueryLag(query="cities", offsets=3, seconds=2),))
    monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_: dict.fromkeys(names, lag))
    monkeypatch.setattr("ops.routes.lag_routes.registry_of", lambda *_: world.registry)
    for name in names:
        world.deploy(name)
    world.registry.add_batch(batch_row("healthy", "cities", 4, records=9, finished_at=1.0))
    world.driver_row("healthy", living_driver, progress={"queries": [{"query": "cities"}]})
    world.driver_row("retrying", living_driver, error=FAILED)
    world.dead_driver("restarting", state="failed", error=FAILED)
    world.claim_restart("restarting", f"driver 7 failed: {FAILED}")
    world.next_driver("restarting", living_driver, state="starting")
    return living_driver.pid, world.dead_driver("dead"), world.dead_driver("failed", state="failed", error=FAILED)


def answer_of(source):
    if source != "http":
        return json.loads(CliRunner().invoke(app, [source, "--json"], catch_exceptions=False).stdout)["pipelines"]
    api = FastAPI()
    api.include_router(lag_routes(settings_now()))
    return TestClient(api).get("/status").json()


def flattened(value, pids, path=()):
    """Each value by its path."""
    if value and isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from flattened(each, pids, (*path, str(key)))
        return
    for pid in pids if isinstance(value, str) else ():
        value = value.replace(f" {pid}", " PID")
    yield ".".join(path), type(value).__name__ if path[-1] in VARYING else value


@pytest.mark.parametrize("source", ["status", "top", "http"])
def test_no_field_is_lost_or_changed(pids, source):
    found = dict(flattened({each["pipeline"]: each for each in answer_of(source)}, pids))
    expected = json.loads((GOLDEN / f"{source}.json").read_text())
    assert expected == {path: value for path, value in found.items() if path in expected}


def test_the_read_token_gets_no_text_of_an_error(pids):
    assert "KeyError" not in str(answer_of("http"))
