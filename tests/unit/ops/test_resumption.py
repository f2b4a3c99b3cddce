"""The probe that holds a rolling update until the pipelines that were healthy run again."""

import time

import pytest
from sqlalchemy import insert

from ops.agent.resumption import Resumption
from ops.mailbox.tables import Mailbox
from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.agents import AssignmentRow
from pipelines.metastore.progress import HAS_ALL_QUERIES
from tests.support.ops.dagster_world import world
from tests.support.ops.heartbeats import beat, start

__all__ = ["start", "world"]
ERROR = ErrorRecord("OSError", "no Java", "q")


@pytest.fixture
def new_agent(world, start):
    """Starts an agent's probe. Its predecessor left at the given time, or else just now."""
    Mailbox(world.registry.engine, "a").heartbeat(group="main")
    with world.registry.engine.begin() as connection:
        connection.execute(insert(AssignmentRow).values(pipeline="shop", agent="a"))

    def new_agent(left_at=None, timeout_s=600):
        probe = Resumption(world.registry, world.home, timeout_s)
        probe.begin("main", left_at or time.time())
        return probe

    return new_agent


def passes(probe):
    probe.check()
    return probe.has_passed


@pytest.mark.parametrize("is_killed", [False, True])
def test_it_waits_for_a_batch_and_then_stays_passed(world, start, new_agent, is_killed):
    old = start({"q": True})
    if is_killed:
        world.registry.driver_died(world.registry.driver("shop"), "")
    old.end("stopped", "")
    probe, progressed = new_agent(), {"q": False}
    assert not passes(probe)
    driver = start(progressed)
    assert not passes(probe)
    progressed["q"] = True
    beat(world, driver)
    assert passes(probe)
    driver.end("failed", "any words", cause=ERROR)
    assert passes(probe)


def test_it_waits_for_the_queries_that_a_script_starts_later(world, start, new_agent):
    start({"first": True, "second": True}).end("stopped", "")
    probe, progressed, report = new_agent(), {"first": True}, {HAS_ALL_QUERIES: False}
    driver = start(progressed, report=report)
    assert not passes(probe)
    progressed["second"], report[HAS_ALL_QUERIES] = True, True
    beat(world, driver)
    assert passes(probe)


def test_a_script_that_may_always_start_another_query_does_not_fail_it(start, new_agent):
    start({"q": True}).end("stopped", "")
    probe = new_agent(timeout_s=0)
    start({"q": True}, report={HAS_ALL_QUERIES: False})
    assert passes(probe)


def test_failures_that_are_over_do_not_exempt_a_pipeline(world, start, new_agent):
    driver = start({"q": True})
    for _ in range(3):
        driver.query_failed(ERROR)
    beat(world, driver)
    beat(world, driver)
    driver.end("stopped", "")
    assert not passes(new_agent(time.time() + 119))


@pytest.mark.parametrize(("left_in_s", "blocks"), [(121, False), (1, True), (-30 * 86_400, False)])
def test_a_failing_pipeline_blocks_it_only_if_the_upgrade_may_be_the_cause(start, new_agent, left_in_s, blocks):
    start({"q": True}).end("failed", "any words", cause=ERROR)
    assert blocks != passes(new_agent(time.time() + left_in_s))


def test_one_that_has_moved_and_fails_there_does_also_after_a_restart_of_the_agent(world, start, new_agent):
    start({"q": True}).end("stopped", "")
    left_at = time.time()
    start({"q": False}).end("failed", "any words", cause=ERROR)
    assert not passes(new_agent(left_at))
    restarted = new_agent(time.time() + 600)
    assert not passes(restarted)
    world.log.desire("shop", "stopped")
    assert passes(restarted)


def test_past_its_bound_it_never_passes(start, new_agent):
    start({"q": True}).end("stopped", "")
    probe = new_agent(timeout_s=0)
    assert not passes(probe)
    start({"q": True})
    assert not passes(probe)
