"""The heartbeat that a supervisor writes for a driver that is blocked by its disk."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from unittest.mock import patch

import pytest

from ops.drivers import driver_status
from ops.drivers.slow_disk import beat_for_blocked
from pipelines.config.settings import Settings
from pipelines.host.processes import started_of, waits_for_disk
from pipelines.metastore.registry import RUNNING, Registry
from tests.support.waiting import await_

# Until its child has opened the FIFO, the parent is in the same uninterruptible sleep as in a wait for the disk.
BLOCKED = "import os, sys; os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, sys.argv[1], os.O_RDONLY, 0)])"


@pytest.fixture
def blocked(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    with subprocess.Popen([sys.executable, "-c", BLOCKED, tmp_path / "fifo"], start_new_session=True) as process:
        await_("the wait", lambda: waits_for_disk(process.pid))
        yield process.pid
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def suspended():
    with subprocess.Popen(["sleep", "60"]) as process:
        process.send_signal(signal.SIGSTOP)
        yield process.pid
        process.kill()


def status_after(tmp_path, pid, *gaps_s):
    """The status of a driver whose last heartbeat is followed by these gaps, each with a supervisor's check."""
    settings, now = Settings(home=tmp_path), time.time()
    with closing(Registry(settings.metastore)) as registry, patch("time.time", lambda: now):
        process = {"pid": pid, "process_started": started_of(pid), "host": socket.gethostname()}
        registry.driver_started("p", **process, metrics_port=None)
        registry.driver_seen("p", **process, state=RUNNING, progress={"queries": []})
        for gap_s in gaps_s:
            now += gap_s
            beat_for_blocked(registry.drivers().values(), settings, registry)
        return driver_status._status("p", RUNNING, registry.driver("p"), [], 0)


def test_a_driver_that_waits_for_the_disk_is_kept_but_not_shown_as_healthy(tmp_path, blocked):
    status = status_after(tmp_path, blocked, 20, 20)
    assert ("", "retrying") == (status.needs_recovery, status.trouble)
    assert status.error == "the driver has been waiting for a slow disk for 40 s"


def test_a_wait_beyond_the_progress_timeout_needs_a_recovery(tmp_path, blocked):
    assert "has sent no heartbeat" in status_after(tmp_path, blocked, 150, 140, 20).needs_recovery


def test_a_suspended_driver_gets_no_heartbeat(tmp_path, suspended):
    assert "has sent no heartbeat" in status_after(tmp_path, suspended, 20).needs_recovery
