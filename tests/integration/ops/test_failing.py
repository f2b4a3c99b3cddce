"""A query is failing from its error until it makes progress. The alert's metrics and `deploy --wait` follow that rule."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from prometheus_client.parser import text_string_to_metric_families

from ops.drivers.restarts import Restarts
from ops.machine.environment import settings_now
from ops.observability.report_text import report_text
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from ops.project import trial
from ops.project.trial import Deploy, Result, await_trial
from ops.routes import lag_routes
from pipelines.host.error_record import ErrorRecord, Frame
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.progress import BUSY, HAS_ALL_QUERIES, IS_STOPPING, TRIED, Trouble
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.revisions import with_history
from pipelines.metastore.stored_failure import StoredFailure
from statestore.runtime.clock import Deadline
from tests.support.ops.dagster_world import living_driver, world
from tests.support.ops.heartbeats import beat, start

__all__ = ["living_driver", "start", "world"]
TYPO = ErrorRecord("NameError", "no `amount`", "hourly", frames=(Frame("/jobs/shop.py", 10, "save", "print(amount)"),))


@pytest.fixture(autouse=True)
def second_revision(world, start):
    with world.registry.engine.connect() as connection:
        old = Snapshot(connection).get(PIPELINE, "shop")
    new = with_history(old=old, new={**old, "sql": f"{old['sql']} ", "revision": 2}, reverts_to=None)
    world.log.change(put(PIPELINE, "shop", new))


def verdict_of(world):
    return verdicts(settings_now(), world.registry)["shop"]


def kill(world):
    assert world.registry.driver_died(world.registry.driver("shop"), "killed by SIGKILL")


@pytest.fixture
def gauges(world, monkeypatch):
    """Returns the values of `rollforward_pipeline_failing` and `rollforward_pipeline_recent_failures`."""
    monkeypatch.setattr(lag_routes, "registry_of", lambda *_: world.registry)
    app = FastAPI()
    app.include_router(lag_routes.lag_routes(settings_now()))

    def scrape():
        families = text_string_to_metric_families(TestClient(app).get("/metrics").text)
        values = {sample.name: sample.value for family in families for sample in family.samples}
        return values["rollforward_pipeline_failing"], values["rollforward_pipeline_recent_failures"]

    return scrape


@pytest.mark.parametrize("revision", [2, 3])
def test_neither_a_stop_and_start_by_hand_nor_a_deploy_ends_a_failure(world, start, revision):
    start({}).end("failed", "any words", cause=TYPO)
    start({"hourly": False}).end("stopped", "")
    assert Health.FAILING is verdict_of(world).health
    progressed = {"hourly": False, "other": True}
    driver = start(progressed, revision)
    assert TYPO.summary in report_text(verdict_of(world))
    assert "began" not in report_text(verdict_of(world)) or revision == 2
    progressed["hourly"] = True
    beat(world, driver)
    assert Health.OK is verdict_of(world).health


def test_a_kill_is_failing_until_every_query_has_made_progress(world, start):
    start({"hourly": True})
    kill(world)
    progressed = {"hourly": True, "other": False}
    driver = start(progressed)
    assert (Health.FAILING, True) == (verdict_of(world).health, "killed by SIGKILL" in verdict_of(world).cause)
    progressed["other"] = True
    beat(world, driver)
    assert Health.OK is verdict_of(world).health


def test_a_kill_in_a_later_query_is_not_ended_by_the_first(world, start):
    start({"first": True, "second": False})
    kill(world)
    progressed = {"first": True}
    driver = start(progressed, report={HAS_ALL_QUERIES: False})
    assert Health.FAILING is verdict_of(world).health
    progressed["second"] = True
    beat(world, driver)
    assert Health.OK is verdict_of(world).health


def test_a_kill_that_ends_a_slow_stop_is_no_failure(world, start, living_driver):
    world.driver_row("shop", living_driver, state="stopping", progress={IS_STOPPING: True})
    kill(world)
    start({"hourly": False})
    assert (Health.OK, ()) == (verdict_of(world).health, verdict_of(world).failure_times)


@pytest.mark.parametrize("query", ["hourly", ""], ids=["in a later query", "between two queries"])
def test_a_scripts_first_query_does_not_end_an_error_that_came_after_it(world, start, query):
    start({}).end("failed", "any words", cause=replace(TYPO, query=query))
    report = {HAS_ALL_QUERIES: False}
    driver = start({"first": True}, report=report)
    assert Health.FAILING is verdict_of(world).health
    report[HAS_ALL_QUERIES] = True
    beat(world, driver)
    assert Health.OK is verdict_of(world).health


def test_an_error_shows_while_the_other_queries_finish_their_batches(world, start, gauges):
    driver = start({"hourly": True})
    driver.driver_fails(TYPO)
    beat(world, driver)
    assert (1, 1) == gauges()
    driver.end("failed", "any words", cause=TYPO)
    assert (1, 1) == gauges()


def test_errors_kills_and_failed_starts_count_for_fifteen_minutes_and_not_while_stopped(
    world, start, gauges, monkeypatch
):
    driver = start({"hourly": True})
    assert (0, 0) == gauges()
    driver.query_failed(TYPO)
    beat(world, driver)
    beat(world, driver)
    assert (0, 1) == gauges()
    kill(world)
    assert (1, 2) == gauges()
    Restarts(world.registry.engine).end(world.claim_restart("shop", "it died"), "no Java was found")
    assert (1, 3) == gauges()
    world.log.desire("shop", "stopped")
    assert (0, 0) == gauges()
    world.log.desire("shop", "running")
    start({"hourly": True})
    assert (0, 3) == gauges()
    monkeypatch.setattr("ops.observability.verdict.time", SimpleNamespace(time=lambda: time.time() + 901))
    assert (0, 0) == gauges()


def test_a_retry_is_failing_at_once_and_counts_only_if_it_lasts(world, start, gauges, wait, monkeypatch):
    driver = start({"hourly": True}, troubles=lambda: [(Trouble.RETRYING, "a store server is restarting")])
    assert ((1, 0), Result.FAILED) == (gauges(), wait().result)
    monkeypatch.setattr("pipelines.driver.heartbeat.LATE_S", 0)
    beat(world, driver)
    assert (1, 1) == gauges()
    driver.end("failed", "any words", cause=TYPO)
    assert (1, 1) == gauges()


def test_the_record_of_0_7_0_is_read():
    stored = {"deployed_at": 1, "revision": 2, "revision_at": 3, "error": TYPO.to_json(), "since": 4, "raised_by": 5}
    found = StoredFailure.from_json(stored)
    assert (TYPO, 4) == (found.error, found.since)
    assert (False, True) == (found.is_over({"hourly": False}), found.is_over({"hourly": True}))


@pytest.fixture
def wait(world, monkeypatch):
    """Waits for revision 2. Each pause takes the next step, and the time is up after the last."""

    def wait(*steps, is_new=True, was_running=True):
        left, deadline = list(steps), SimpleNamespace(has_passed=not steps)

        def pause(_seconds):
            left.pop(0)()
            deadline.has_passed = not left

        monkeypatch.setattr(trial, "time", SimpleNamespace(monotonic=time.monotonic, sleep=pause))
        deploy = Deploy(world.registry.pipeline("shop"), is_new, was_running)
        found = await_trial(settings_now(), world.registry, deploy, deadline)
        assert not left
        return found

    return wait


def test_the_old_revisions_driver_proves_nothing_for_or_against(start, wait):
    old = start({"hourly": True}, revision=1, report={TRIED: ["hourly"]})
    assert Result.TIMEOUT is wait().result
    old.end("failed", "any words", cause=TYPO)
    found = wait(
        lambda: start({"hourly": False}), lambda: start({"hourly": True, "b": True}, report={TRIED: ["hourly"]})
    )
    assert (Result.WORKS, True, ("b",), "") == (found.result, found.tried, found.idle, found.undo)


def test_without_input_or_a_running_pipeline_the_code_is_not_tried(start, wait):
    assert (True, False) == ((found := wait(was_running=False)).has_passed, found.tried)
    start({"hourly": True})
    assert (True, False) == ((found := wait()).has_passed, found.tried)


def test_a_timeout_fails_while_a_query_or_the_script_is_not_done(start, wait):
    for progressed, report in (
        ({"a": True, "b": False}, {}),
        ({"a": True}, {HAS_ALL_QUERIES: False}),
        ({"a": True}, {BUSY: ["a"]}),
    ):
        driver = start(progressed, report=report)
        assert (Result.TIMEOUT, False) == ((found := wait()).result, found.has_passed)
        driver.end("stopped", "")


def test_a_failure_has_the_report_and_the_undo_and_stays_red(world, start, wait):
    driver = start({"hourly": False})
    found = wait(lambda: driver.end("failed", "any words", cause=TYPO))
    assert "shop.py:10 in save" in found.text
    assert "rollforward rewind shop --before-revision 2 --revert --downstream" in found.text
    start({"hourly": False})
    assert Result.FAILED is wait(is_new=False).result


def test_an_error_that_is_over_fails_only_the_deploy_that_has_caused_it(world, start, wait):
    driver = start({"hourly": True})
    for failures in (1, 2, 3):
        driver.query_failed(TYPO)
        beat(world, driver)
        beat(world, driver)
        assert TYPO.summary in wait().report
        assert (failures < 3) == wait(is_new=False).has_passed


def test_a_write_whose_error_the_function_catches_fails_the_wait(start, wait):
    start({"hourly": True}, troubles=lambda: [(Trouble.FAILED_WRITE, "a write of hourly fails")])
    assert (Result.FAILED, True) == ((found := wait()).result, "write of hourly fails" in found.report)


def test_a_wait_ends_when_someone_stops_the_pipeline(world, start):
    row = world.registry.pipeline("shop")
    world.dead_driver("shop", state="stopped")
    world.log.desire("shop", "stopped")
    found = await_trial(settings_now(), world.registry, Deploy(row, True, True), Deadline(60))
    assert (False, "shop was stopped during the wait.") == (found.has_passed, found.report)
