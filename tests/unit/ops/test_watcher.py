"""Which failed drivers a watcher restarts, within which limits, and how Dagster then reports it. No driver runs."""

import time

import pytest
from sqlalchemy import update

from ops.agent import watcher as watching
from ops.dagster import recovery
from ops.dagster.jobs import recover_pipeline
from ops.drivers import control
from ops.drivers.restarts import RUNS_MAX, RestartRow, Restarts
from ops.machine.environment import settings_now
from pipelines.host.processes import UNDER_AGENT
from pipelines.metastore.agents import AssignmentRow
from pipelines.metastore.registry import RUNNING, STOPPED, DriverRow
from tests.integration.ops.test_dagster_jobs import failure, logged, run
from tests.support.batches import batch_row
from tests.support.ops.agent_group import Rows, process_on
from tests.support.ops.dagster_world import instance, living_driver, tick, world

__all__ = ["instance", "living_driver", "world"]


class Watched:
    def __init__(self, world):
        self.world, self.launched, self.busy = world, [], set()
        self.restarts = Restarts(world.registry.engine)
        self._watcher = watching.Watcher(
            settings_now(), world.registry, lambda _, number: self.launched.append(number), lambda: self.busy
        )

    def launches(self):
        """The number of drivers that one more look starts."""
        before = len(self.launched)
        self._watcher.check()
        return len(self.launched) - before

    def change(self, table, **fields):
        with self.world.registry.engine.begin() as connection:
            connection.execute(update(table).values(**fields))

    def later(self, seconds):
        self.change(RestartRow, detected_at=RestartRow.detected_at - seconds, ended_at=RestartRow.ended_at - seconds)


@pytest.fixture
def watched(world, monkeypatch):
    monkeypatch.setattr(watching, "_REVIEW_S", 0.0)
    world.deploy("sales")
    return Watched(world)


def test_a_dead_driver_is_restarted_at_once_and_then_within_the_sensors_limits(world, watched, living_driver):
    world.dead_driver("sales")
    watched.busy.add("sales")
    assert 0 == watched.launches()
    watched.busy.clear()
    assert (1, 0) == (watched.launches(), watched.launches())
    watched.later(5)
    assert 1 == watched.launches()
    watched.later(5)
    assert 0 == watched.launches()
    for _ in range(RUNS_MAX):
        watched.later(300)
        watched.launches()
    assert RUNS_MAX == len(watched.launched)

    watched.change(DriverRow, state="failed", error="kafka does not answer", is_transient=True)
    assert 1 == watched.launches()
    world.driver_row("sales", living_driver)
    watched.launches()
    assert watched.restarts.counted()
    watched.change(DriverRow, started_at=time.time() - 61)
    watched.launches()
    world.dead_driver("sales")
    assert 1 == watched.launches() == watched.restarts.counted()["sales"].attempt


@pytest.mark.parametrize(
    "fields",
    [
        {"state": "failed"},
        {"state": "fenced"},
        {"state": "stopped"},
        {"state": "dead", "host": "elsewhere"},
        {"state": "dead", "agent": "a"},
        {"state": "dead", "started_at": 1.0},
    ],
)
def test_other_ends_of_a_driver_are_left_to_dagster_or_an_operator(world, watched, fields):
    world.dead_driver("sales")
    watched.change(DriverRow, **fields)
    assert 0 == watched.launches()


def test_the_start_of_a_stopped_pipeline_is_not_a_restart(world, watched):
    world.dead_driver("sales")
    world.log.desire("sales", STOPPED)
    assert 0 == watched.launches()
    world.log.desire("sales", RUNNING)
    assert 0 == watched.launches()


@pytest.mark.full
def test_only_the_new_agent_restarts_a_lost_driver_and_once_the_one_that_this_fences(world, monkeypatch):
    monkeypatch.setattr(watching, "_REVIEW_S", 0.0)
    rows, watchers = Rows(world.registry, world.log), {}
    for name in "ab":
        monkeypatch.setenv(UNDER_AGENT, name)
        watchers[name] = Watched(world)
    a, b = watchers.values()
    rows.beat("a", "b")
    rows.run("sales")
    rows.wait(10, "b")
    assert (0, 1) == (a.launches(), b.launches())
    assert b.restarts.counted()["sales"].actor.startswith("agent b on ")
    for expected in (1, 0):
        world.registry.driver_started("sales", **process_on("b"), agent="b")
        world.registry.driver_seen("sales", **process_on("b"), state="fenced")
        b.later(300)
        assert (0, expected) == (a.launches(), b.launches())
    b.change(AssignmentRow, taken_over=True)
    assert 1 == b.launches()


@pytest.mark.full
def test_one_run_reports_a_restart_with_its_cause_actor_and_gap(world, watched, instance, living_driver):
    world.add_batches("sales", 1)
    pid = world.dead_driver("sales")
    log = control.driver_log(settings_now(), "sales")
    log.parent.mkdir()
    log.write_text("last words\0\n")
    assert 1 == watched.launches()
    world.driver_row("sales", living_driver)
    world.registry.add_recovery("sales", "start", {"task": "cities-0", "way": "nothing", "reason": "current"})
    world.registry.add_batch(batch_row("sales", "cities", 1, finished_at=time.time()))
    watched.restarts.end(*watched.launched)

    first = tick(instance)
    [request] = first.run_requests
    assert not tick(instance, first.cursor).run_requests
    result = recover_pipeline.execute_in_process(request.run_config, instance=instance)
    text = logged(instance, result)
    for fact in (f"Cause: driver {pid} died", "restarted by the watcher on ", "Gap in output: 36", "last words"):
        assert fact in text
    assert living_driver.pid == result.output_for_node("recover")["pid"]
    assert not tick(instance).run_requests


@pytest.mark.full
def test_the_sensor_and_the_watcher_share_one_count_of_attempts(world, watched, instance, monkeypatch):
    world.dead_driver("sales")
    monkeypatch.setattr(recovery, "_FIRST_BATCH_S", 0.0)
    monkeypatch.setattr(control, "launch", lambda *_, **__: 1)
    run(recover_pipeline, "recover", instance, pipeline="sales", only_if_desired=True)
    assert 0 == watched.launches()
    for _ in range(RUNS_MAX):
        watched.later(300)
        watched.launches()
    assert RUNS_MAX - 1 == len(watched.launched)
    watched.restarts.end(watched.launched[-1], "no Java")

    first = tick(instance)
    [request] = first.run_requests
    result = recover_pipeline.execute_in_process(request.run_config, instance=instance, raise_on_error=False)
    assert "could not be restarted" in failure(result).description and "no Java" in failure(result).description
    assert f"given up after {RUNS_MAX} recoveries" in tick(instance, first.cursor).skip_reason.skip_message
