"""What the pages show of an undo: its step and its run, and "interrupted" only after a kill."""

import time

import dagster as dg
import pytest
from sqlalchemy import update

from ops.dagster.deployed import deployed
from ops.dagster.runs import PIPELINE_TAG, PREVIEW_TAG, run_in_progress
from ops.dagster.status import job_metadata
from ops.machine.environment import settings_now
from ops.observability.health import verdict_findings
from ops.observability.lag import PipelineLag, QueryLag
from ops.observability.verdict import verdicts
from ops.status_page.page import StatusPage
from ops.undo.progress import STALE_S, ProgressRow, published, show_step
from pipelines.metastore.command import put
from pipelines.metastore.validate import DESIRED
from tests.support.ops.dagster_world import instance, living_driver, world

__all__ = ["instance", "living_driver", "world"]


@pytest.fixture
def judged(world, living_driver, monkeypatch):
    lag = PipelineLag(offsets=0, queries=(QueryLag(query="cities", offsets=0),))
    monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_: {"sales": lag, "stock": lag})
    for name in ("sales", "stock"):
        world.deploy(name)
        world.driver_row(name, living_driver)
    return lambda name="sales": verdicts(settings_now(), world.registry)[name]


def hold(world):
    rewind = {"request": {}, "plan": None, "attempt": "a", "began_at": time.time() - 3600, "has_failed": False}
    held = {"sales": {**rewind, "downstream": ["stock"]}, "stock": {**rewind, "leader": "sales"}}
    world.log.change(*(put(DESIRED, name, {"state": "stopped", "rewind": each}) for name, each in held.items()))


def test_an_undo_shows_its_step_and_its_run_from_its_first_check_until_it_is_killed(world, judged):
    engine, row = world.registry.engine, world.registry.pipeline("sales")
    with published(engine, row, "run-1", lambda *_: None) as on_progress:
        assert ("warning", "Undoing", "The undo is at step 1 of 6, check.") == (
            judged().health,
            judged().headline,
            judged().cause,
        )
        hold(world)
        show_step(on_progress, "restore")
        for name in ("sales", "stock"):
            assert ("warning", "The undo is at step 5 of 6, restore.") == (judged(name).health, judged(name).cause)
            assert not verdict_findings(settings_now(), judged(name), "cities")[0].passed
        page = StatusPage(settings_now).response(shows_errors=False, dagster_url="").body.decode()
        assert (
            2 == page.count('href="/runs/run-1"') == page.count(">The undo is at step 5") and "interrupted" not in page
        )
        entry = job_metadata(deployed(world.registry.pipeline("sales")), judged())["undo"].value
        assert "An undo is at step 5 of 6, restore. Follow [its run](/runs/run-1)." == entry

        with engine.begin() as connection:
            connection.execute(update(ProgressRow).values(heartbeat_at=time.time() - STALE_S - 1))
        assert ("failing", "In an interrupted rewind") == (judged("stock").health, judged("stock").headline)
        assert judged().cause.startswith(
            "It was interrupted at step 5 of 6, restore. Finish it with `rollforward rewind"
        )
    # As on a machine with another database.
    assert "In an unfinished rewind" == judged().headline and "interrupted" not in judged().cause


def test_an_undo_does_not_hide_the_failure_that_it_is_for(world, judged):
    world.dead_driver("sales", state="failed", error="the script failed")
    with published(world.registry.engine, world.registry.pipeline("sales"), "", lambda *_: None):
        assert ("failing", True) == (judged().health, judged().undo.is_running)
    assert judged().undo is None


def test_a_preview_delays_no_recovery(instance):
    for tags, counts in (({PREVIEW_TAG: "changes nothing"}, False), ({}, True)):
        instance.add_run(dg.DagsterRun(job_name="rewind_pipeline", tags={PIPELINE_TAG: "sales", **tags}))
        assert counts == (run_in_progress(instance, "sales") is not None)
