"""When a rewind stops a pipeline, and what happens if it ends before its first change."""

import os
import signal
from contextlib import closing
from functools import partial
from unittest.mock import patch

import pytest

from ops.drivers import control
from ops.undo.rewind import rewind
from pipelines.metastore.registry import RUNNING, STOPPED
from statestore import failpoints
from statestore.errors import RollforwardError
from tests.integration.ops.test_rewind import UNDO, Shop
from tests.support.rewinding import read_only
from tests.support.waiting import await_

WORDS = ("--before-revision", "2", "--revert", "--allow-repeats")


@pytest.fixture
def shop(settings, unique, tmp_path):
    """Its bad revision is running."""
    with closing(Shop(settings, unique, tmp_path / "project")) as made:
        made.run_with_a_bug()
        control.start(*made.target)
        yield made


def driver_pid(shop):
    return shop.registry.driver(shop.name).pid if control.is_running(*shop.target) else None


def test_only_a_rewind_that_goes_ahead_or_has_stop_leaves_the_bad_code_stopped(shop, points):
    first = driver_pid(shop)
    with read_only(shop.settings.home / "snapshots"), pytest.raises(RollforwardError, match="cannot be written"):
        rewind(*shop.target, UNDO)
    assert (first, None) == (driver_pid(shop), shop.row.rewind)

    for point in ("rewind.begun", "rewind.planned"):
        before = driver_pid(shop)
        failpoints.arm(points, point, with_signal="SIGTERM")
        shop.command("rewind", shop.name, *WORDS, "--yes", code=130, ROLLFORWARD_FAILPOINTS=str(points))
        assert (RUNNING, None, 2) == (shop.row.desired, shop.row.rewind, shop.row.revision)
        assert driver_pid(shop) is not None
    assert driver_pid(shop) != before

    shown = shop.command("rewind", shop.name, *WORDS, "--stop", "--dry-run")
    assert "Nothing else was changed" in shown.stdout and f"{shop.name} is stopped until you rewind it" in shown.stderr
    assert (STOPPED, None) == (shop.row.desired, driver_pid(shop))
    shown = shop.command("rewind", shop.name, *WORDS, "--stop", "--yes")
    assert "It is running again" in shown.stdout and "is stopped until" not in shown.stderr
    assert [f"step {number} of 6" for number in range(1, 7)] == [
        line.split("s  ")[1].partition(":")[0] for line in shown.stderr.splitlines() if " step " in line
    ]
    await_("the replay", lambda: shop.total() == 28)


def test_a_hung_driver_is_killed(shop):
    os.kill(driver_pid(shop), signal.SIGSTOP)
    with patch.object(control, "end_running", partial(control.end_running, timeout_s=2)):
        assert rewind(*shop.target, UNDO).pid == driver_pid(shop)
    await_("the replay", lambda: shop.total() == 28)
