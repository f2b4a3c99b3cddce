"""Every restart by an agent gets a run that shows its outcome."""

from dataclasses import replace

import pytest

from ops.dagster import recovery
from ops.dagster.incidents import REPORT_AGAIN_S, SensorState, next_run
from ops.dagster.jobs import recover_pipeline
from ops.dagster.restart_report import restart_tags
from ops.drivers.restarts import Restarts
from tests.support.ops.dagster_world import instance, living_driver, tick, world

__all__ = ["instance", "living_driver", "world"]


@pytest.fixture
def restarts(world, living_driver):
    """The history of a pipeline that is running again after one restart."""
    world.deploy("sales")
    world.dead_driver("sales")
    restarts = Restarts(world.registry.engine)
    restarts.end(world.claim_restart("sales", "first"))
    world.driver_row("sales", living_driver)
    return restarts


def test_a_report_whose_run_failed_is_requested_again(world, restarts):
    (unreported,), situation = restarts.unreported().values(), world.situation("sales")
    first = next_run(situation, SensorState(), unreported)
    later = replace(situation, now=situation.now + REPORT_AGAIN_S)
    again = next_run(later, first.memory, unreported)
    assert first.incident == again.incident and first.run_key != again.run_key
    assert next_run(later, again.memory, unreported).incident is None


def test_a_restart_after_the_recovery_is_left_to_the_next_run(world, restarts, instance, monkeypatch):
    first = tick(instance)
    monkeypatch.setattr(recovery, "await_first_batch", lambda *_: restarts.end(world.claim_restart("sales", "second")))
    result = recover_pipeline.execute_in_process(first.run_requests[0].run_config, instance=instance)
    assert "first" == instance.get_run_by_id(result.run_id).tags["rollforward/cause"]
    (request,) = tick(instance, first.cursor).run_requests
    assert "second" == request.run_config["ops"]["recover"]["config"]["reason"]


@pytest.mark.parametrize(
    ("way", "plan"), [("roll forward", "local state"), ("snapshot", "snapshot"), ("full replay", "changelog replay")]
)
def test_the_plan_leaves_out_tasks_that_never_committed(way, plan):
    plans = [{"way": way, "batch": 0}, {"way": "nothing", "batch": -1}]
    assert {"rollforward/cause": "it died", "rollforward/plan": plan} == restart_tags("it\ndied", plans=plans)
