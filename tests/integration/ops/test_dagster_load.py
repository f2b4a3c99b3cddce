"""How many runs and events a Dagster gets: changes at once, and otherwise a slow heartbeat."""

import threading
import time
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from types import SimpleNamespace

import dagster as dg
import pytest
from dagster._utils.schedules import cron_string_iterator

from ops.dagster import check_sensor, drift, health, live
from ops.dagster.checks import Evaluation
from ops.dagster.definitions import build_definitions
from ops.dagster.remote import changes
from ops.dagster.reported import InstanceHistory
from ops.machine.environment import settings_now
from ops.observability.lag import PipelineLag
from ops.observability.states import State
from ops.observability.verdict import verdicts
from tests.support.ops.dagster_world import instance, living_driver, world

__all__ = ["instance", "living_driver", "world"]


@pytest.fixture
def ticks(world, instance, monkeypatch):
    """`after(seconds, tick)` advances the clock, evaluates a tick, and stores and returns its events."""
    state, real_time = SimpleNamespace(cursor=None, ahead_s=0), time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + state.ahead_s)

    def after(seconds, tick):
        state.ahead_s += seconds
        result = tick(settings_now(), InstanceHistory(instance), state.cursor)
        state.cursor = result.cursor
        for event in result.asset_events:
            instance.report_runless_asset_event(event)
        return result.asset_events

    return after


def checks_with(monkeypatch, ticks, **answers):
    """Give the check sensor one check for each of these functions, which return `passed` and a description."""

    def evaluation(name):
        def results():
            passed, text = answers[name]()
            yield dg.AssetCheckResult(passed=passed, asset_key=name, check_name="lag", description=text)

        return Evaluation([dg.AssetCheckKey(dg.AssetKey(name), "lag")], results)

    monkeypatch.setattr(check_sensor, "_pending", {})
    monkeypatch.setattr(drift, "evaluations", lambda *_: {})
    monkeypatch.setattr(health, "evaluations", lambda *_: {name: evaluation(name) for name in answers})
    return lambda seconds: [(event.passed, event.description) for event in ticks(seconds, check_sensor.tick)]


def test_the_schedules_start_few_runs(world, tmp_path):
    world.deploy("sales")
    start = datetime(2026, 3, 1, 0, 1, tzinfo=UTC)

    def runs_a_day(**settings):
        crons = [each.cron_schedule for each in build_definitions(settings_now(**settings)).schedules]
        times = [cron_string_iterator(start.timestamp(), cron, "UTC") for cron in crons]
        return sum(len(list(takewhile(lambda at: at < start + timedelta(days=1), each))) for each in times)

    assert 8 == runs_a_day()
    assert 31 == runs_a_day(snapshot_interval_s=0) == runs_a_day(snapshot_stored_bytes_max=1)
    assert 32 == runs_a_day(archive_url=tmp_path.as_uri(), snapshot_stored_bytes_max=1, agent="main")


def test_a_check_is_reported_when_it_changes_and_every_hour(ticks, monkeypatch):
    answers = [(True, "1"), (True, "2"), (True, "2"), (False, "9 late"), (False, "down"), (False, "down")]
    after = checks_with(monkeypatch, ticks, a=lambda: answers.pop(0))
    assert [[(True, "1")], [], [(True, "2")], []] == [after(0), after(60), after(300), after(300)]
    assert [[(False, "9 late")], [(False, "down")]] == [after(300), after(300)]
    assert [(False, "down")] == after(3600)
    assert [(False, "the check could not run: pop from empty list")] == after(300)


@pytest.mark.parametrize("hangs", [False, True])
def test_a_slow_check_spans_ticks_and_a_hung_one_fails_without_blocking_the_others(ticks, monkeypatch, hangs):
    answer, calls = threading.Event(), []

    def slow():
        calls.append(1)
        return answer.wait(), "slow"

    after = checks_with(monkeypatch, ticks, a=slow, b=lambda: (True, "quick"))
    with monkeypatch.context() as patch:
        patch.setattr(check_sensor, "TICK_S_MAX", 0)
        assert [[], []] == [after(0), after(60)]
        found = after(240) if hangs else []
    answer.set()
    first = (False, "the check could not run: no answer within 300 s") if hangs else (True, "slow")
    if len(found) < 2:
        found += after(60)
    assert ([first, (True, "quick")], [1]) == (found, calls)


def test_a_component_gets_a_new_state_at_once_and_a_new_lag_with_the_heartbeat(
    world, ticks, living_driver, monkeypatch
):
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    shown, live_tick = dict(verdicts(settings_now(), world.registry)), live.tick
    monkeypatch.setattr(live, "tick", lambda *arguments: live_tick(*arguments, lambda *_: shown))

    def after(seconds, **fields):
        shown["sales"] = replace(shown["sales"], **fields)
        return Counter(event.asset_key.path[-1] for event in ticks(seconds, changes.tick))

    world.add_batches("sales", 1)
    after(0, lag=PipelineLag(offsets=0, seconds=0))
    world.add_batches("sales", 1, first=1)
    assert {"cities": 1} == after(70, lag=PipelineLag(offsets=500, seconds=3))
    assert {"job": 1, "all-pipelines": 1, "cities_store": 1} == after(300)
    assert {"job": 2, "all-pipelines": 1} == after(10, state=State.FAILED, headline="Failing", cause="Down for 1 s")
    assert {} == after(10, cause="Down for 11 s")
    assert 2 == after(10, cause="The disk is full")["job"]
