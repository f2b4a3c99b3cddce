"""Ending a driver whose parent is another process."""

import subprocess
import sys

import psutil

from ops.drivers.driver_processes import end_process

PARENT = (
    "import subprocess, sys; child = subprocess.Popen(['sleep', '600']); print(child.pid, flush=True); sys.stdin.read()"
)


def test_a_driver_that_has_exited_is_not_waited_for_until_its_parent_collects_it():
    with subprocess.Popen([sys.executable, "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        # Longer than a test may take.
        end_process(child.pid, timeout_s=3_600)
        assert child.status() == psutil.STATUS_ZOMBIE
