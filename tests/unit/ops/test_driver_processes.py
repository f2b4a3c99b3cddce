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


def test_a_stop_waits_while_the_last_points_advance():
    # It exits by itself once it gets a line, and with another status at the second SIGTERM.
    code = (
        "import signal, sys; signal.signal(15, lambda *_: signal.signal(15, signal.SIG_DFL)); "
        "print(flush=True); sys.stdin.readline(); print('finished', flush=True)"
    )
    for reports, output in (([1, 2, 3], b"finished\n"), ([1, 1, 2], b"")):
        with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
            child.stdout.readline()

            def progress(child=child, reports=reports):
                if len(reports) == 1:
                    child.stdin.close()
                    child.wait()
                return reports.pop(0)

            end_process(child.pid, timeout_s=0.4, progress=progress)
            assert output == child.stdout.read()
