"""The rewind of a whole pipeline, with SQL queries.

The cases that `tests/integration/ops/test_rewind.py` has no time for.
"""

import json
import signal
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from ops.drivers import control
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from ops.undo.plan import Request
from ops.undo.reach import reach_of
from ops.undo.rewind import abandon, preview, rewind, stop_for_preview
from pipelines.metastore.embedded import deploy, set_desired_state
from pipelines.metastore.registry import RUNNING, STOPPED
from statestore.errors import InvalidInput
from statestore.failpoints import arm
from tests.integration.ops.test_rewind import BUG, SQL, STEPS, UNDO, Shop, shop
from tests.support.agent import AgentWorld
from tests.support.rewinding import at_point, killed_at, require_held
from tests.support.waiting import await_

__all__ = ["shop"]


def test_a_stop_for_the_preview_outlasts_a_kill_and_a_rejection_until_the_undo(shop, tmp_path):
    settings, registry, name = shop.target
    stop = partial(stop_for_preview, *shop.target, UNDO, lambda *_: None)
    shop.run_with_a_bug()
    stop()
    assert not shop.row.awaits_undo, "a pipeline that was stopped before stays so"
    for desired in (STOPPED, RUNNING):
        set_desired_state(name, RUNNING, settings, registry)
        stop()
        set_desired_state(name, desired, settings, registry)
        assert (desired, False) == (shop.row.desired, shop.row.awaits_undo)

    with killed_at(tmp_path, "rewind.held-for-preview"):
        stop()
    with pytest.raises(InvalidInput, match="would come twice"):
        rewind(*shop.target, replace(UNDO, allow_repeats=False))
    verdict = verdicts(settings, registry)[name]
    assert (STOPPED, Health.WARNING, "Stopped for an undo") == (shop.row.desired, verdict.health, verdict.headline)

    assert rewind(*shop.target, UNDO).pid
    await_("the total without the bug", lambda: shop.total() == 28)
    assert (RUNNING, False) == (shop.row.desired, shop.row.awaits_undo)


def test_an_undo_counts_the_readers_that_the_earlier_code_has(shop):
    shop.sell(1)
    shop.run_until_end()
    reader = "CREATE STREAM again AS SELECT amount FROM copied;"
    deploy(SQL.format(topic=shop.name, bug="") + reader, shop.name, shop.settings, shop.registry, replaces=True)
    assert {"totals", "copied"} == {each.query for each in preview(*shop.target, UNDO).queries}
    shop.deploy_sql()
    with pytest.raises(InvalidInput, match=r"read the results twice.*again"):
        preview(*shop.target, replace(UNDO, before_revision=3))


def test_input_that_expires_limits_the_reach_and_is_noticed_after_the_stop(shop, points):
    settings, registry, name = shop.target
    shop.run_with_a_bug()
    with killed_at(points, "rewind.planned"):
        rewind(*shop.target, UNDO)
    assert abandon(*shop.target)
    assert "" == reach_of(settings, registry, shop.row).reason

    def expire():
        shop.admin.trim(name, 0, before=4)

    control.start(*shop.target)
    with at_point(points, "rewind.stopped", lambda _: expire()), pytest.raises(InvalidInput, match="were deleted"):
        rewind(*shop.target, UNDO)
    seen = control.status(registry, name)
    assert (RUNNING, None, 2) == (seen.state, shop.row.rewind, shop.row.revision)

    reach = json.loads(shop.command("snapshots", "list", name, "--json").stdout)["rewind"]
    assert "were deleted" in reach["reason"]
    assert 2 == len(preview(*shop.target, Request(at_ms=reach["earliest_ms"])).queries)
    with pytest.raises(InvalidInput, match="were deleted"):
        rewind(*shop.target, Request(at_ms=reach["earliest_ms"] - 1, allow_repeats=True))
    assert seen.pid == control.status(registry, name).pid


def test_a_resumed_rewind_keeps_the_state_if_its_input_has_expired(shop, points):
    shop.run_with_a_bug()
    with killed_at(points, "rewind.reverted"):
        rewind(*shop.target, UNDO)
    shop.admin.trim(shop.name, 0, before=4)
    assert "were deleted" in shop.command("rewind", shop.name, "--yes", code=1).stderr
    require_held(*shop.target)
    abandon(*shop.target)
    shop.sell(8)
    shop.run_until_end()
    assert 23 == shop.total()


def test_an_agent_that_is_killed_at_every_step_finishes_the_undo(settings, unique, tmp_path):
    with (
        closing(AgentWorld(settings, tmp_path)) as agent,
        closing(Shop(agent.settings, unique, tmp_path / "project")) as shop,
    ):
        agent.start()
        shop.sell(1, 2, 3, 4)
        control.start(*shop.target)
        agent.await_("the first total", lambda: shop.total() == 10)
        control.stop(*shop.target)
        shop.deploy_sql(BUG)
        shop.sell(5, 6, 7)
        control.start(*shop.target)
        agent.await_("the wrong total", lambda: shop.total() == 15)

        words = ("rewind", unique, "--before-revision", "2", "--revert")
        assert "needs --allow-repeats, for copied" in agent.command(*words, "--dry-run")
        assert "Query totals goes back to" in agent.command(*words, "--allow-repeats", code=1)
        assert (2, None) == (shop.row.revision, shop.row.rewind), "it was not confirmed"
        for point in STEPS:
            arm(agent.points, point)
        command = agent.container("ops.cli.main", *words, "--allow-repeats", "--yes", "--json")
        for _ in STEPS:
            assert -signal.SIGKILL == agent.process.wait(120), agent.tail()
            require_held(*shop.target)
            agent.start(wait=False)
        assert [json.loads(command.communicate(timeout=120)[0])["pid"]] == agent.drivers()
        shop.sell(8)
        agent.await_("the right total", lambda: shop.total() == 36)
