"""The jobs that revert and rewind, followed from link to link. `tests/nightly/ops/test_undo_browser.py` clicks them."""

import re
import time
from contextlib import closing
from urllib.parse import parse_qs, unquote, urlsplit

import dagster as dg
import pytest
import yaml

from ops.dagster import live
from ops.dagster.reported import latest
from ops.dagster.undoing import revert_pipeline, rewind_pipeline
from ops.observability import background, reaches
from ops.operations.rewind import Rewind
from ops.undo.plan import RewindPlan
from ops.undo.reach import Reach
from pipelines.metastore.embedded import deploy, set_desired_state
from pipelines.metastore.registry import STOPPED
from pipelines.undo.query_plan import QueryPlan
from pipelines.undo.sink_plan import Effect, SinkPlan
from statestore.snapshots.points import RestorePoint
from tests.integration.ops.test_dagster_jobs import failure, run
from tests.support.ops import component_project
from tests.support.ops.dagster_world import instance, living_driver, report
from tests.support.ops.rescaled import Counting
from tests.support.ops.status_views import page_html

__all__ = ["instance", "living_driver"]


@pytest.fixture
def pipeline(settings, unique, monkeypatch):
    monkeypatch.setattr(background, "_WAIT_S", None)
    monkeypatch.setattr(reaches, "PAUSE_S_MIN", 3_600)
    monkeypatch.setattr(live, "_REACHES", reaches.Reaches())
    with closing(Counting(settings, unique, monkeypatch)) as made:
        # Otherwise a revert starts a driver that outlives the test.
        set_desired_state(unique, STOPPED, settings, made.registry)
        yield made


@pytest.fixture
def job_asset(pipeline, instance, living_driver):
    """Runs the sensor, and returns the metadata of the job asset of a pipeline that has had a driver."""
    driver = {"pid": living_driver.pid, "process_started": living_driver.create_time(), "host": "other"}
    pipeline.registry.driver_started(pipeline.name, **driver)
    pipeline.registry.driver_seen(pipeline.name, **driver, state="stopped", error="", servers=[])
    key = dg.AssetKey([pipeline.name, "job"])

    def shown():
        report(live.observe_pipelines, instance)
        return latest(instance, [key])[key].values

    return shown


def deploy_bug(pipeline):
    sql = pipeline.sql.replace("GROUP BY", "WHERE city = 'c1' GROUP BY")
    deploy(sql, pipeline.name, pipeline.settings, pipeline.registry, replaces=True)


def follow(markdown, label, get_job, instance):
    """Launch the run that a link opens."""
    url = urlsplit(re.search(rf"\[{label}\]\((.*?)\)", markdown)[1])
    config = yaml.safe_load(parse_qs(url.query)["config"][0])
    return get_job(url.path.split("/")[2]).execute_in_process(config, instance, raise_on_error=False)


def output(result, label):
    assert component_project.failure(result) is None
    (metadata,) = (event.step_output_data.metadata for event in result.all_events if event.is_successful_output)
    return metadata[label].value


def test_a_revert_is_previewed_and_its_confirmation_holds_only_for_that_revision(pipeline, job_asset, instance):
    jobs = {"revert_pipeline": revert_pipeline}.get
    assert "undo" not in job_asset()
    deploy_bug(pipeline)
    plan = output(follow(job_asset()["undo"], "Revert", jobs, instance), "plan")
    assert "gets the code of revision 1" in plan
    assert 2 == pipeline.registry.pipeline(pipeline.name).revision

    assert "reverted" == output(follow(plan, "Confirm the revert", jobs, instance), "result")
    assert pipeline.sql == pipeline.registry.pipeline(pipeline.name).sql
    shown = job_asset()
    assert "undo" not in shown and "a revert to 1" in shown["revisions"]
    assert "changed since the preview" in failure(follow(plan, "Confirm the revert", jobs, instance)).description


def test_a_rewind_that_cannot_be_done_is_a_failed_run(pipeline, instance):
    for config, reason in (
        ({"confirm": "yes"}, "confirm is not the pipeline's name"),
        ({}, "set `at`"),
        ({"at": "-90"}, "is not a time"),
        ({"at": "2999-03-01 14:00+02:00"}, "in the future at=`2999-03-01 12:00:00 UTC`"),
        ({"at": "2020-03-01 14:00"}, "has not run yet"),
    ):
        result = run(rewind_pipeline, "rewind", instance, pipeline=pipeline.name, **config)
        assert reason in failure(result).description


def test_a_confirmation_keeps_a_promise_and_never_allows_lost_edits(pipeline, instance, monkeypatch):
    def plan(operation, _work):
        sink = SinkPlan(Effect.REMOVED, "delta /lake", "removed", lost_edits=("DELETE in version 2 of /lake",))
        point = RestorePoint("save", 0, 0, 1, "stop", (), ())
        return RewindPlan("id", pipeline.name, operation.request, (QueryPlan(point, sink, 0),), revision=1)

    monkeypatch.setattr(Rewind, "plan", plan)
    config = {"before_revision": 1, "writes": ["save=/lake"], "allow_lost_edits": ["save"]}
    shown = output(run(rewind_pipeline, "rewind", instance, pipeline=pipeline.name, **config), "plan")
    link = unquote(re.search(r"\[Confirm the rewind\]\((.*?)\)", shown)[1])
    assert "save=/lake" in link and "allow_lost_edits" not in link
    assert "DELETE in version 2" in shown and "after you add" in shown


def test_the_job_asset_and_the_page_show_the_reach(pipeline, job_asset, settings, monkeypatch):
    assert "has not run yet" in job_asset()["rewind reach"]
    assert "no rewind" in page_html(settings)

    reach = Reach(int(1000 * (time.time() - 6.9 * 86_400)), "<its input> is gone")
    monkeypatch.setattr("ops.undo.reach.reach_of", lambda *_: reach)
    monkeypatch.setattr(live, "_REACHES", reaches.Reaches())
    monkeypatch.setattr(live, "REACH_EVERY_S", 0)
    assert reach.text == job_asset()["rewind reach"]
    assert "&lt;its input&gt; is gone" in page_html(settings)
    public = page_html(settings, shows_errors=False)
    assert "can rewind 6 days" in public and "is gone" not in public
