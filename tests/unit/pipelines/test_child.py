"""The protocol of the child processes that run Spark, with workers that run none."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from pipelines.host.child import Child, ChildEnded, Worker, report_progress
from pipelines.host.child_environment import child_environment
from statestore.errors import InvalidInput
from tests.support.waiting import await_

ROOT = Path(__file__).parents[3]


class Sample(Worker):
    """It leaves the file `closed` when it closes."""

    def __init__(self, closed):
        self._closed = closed

    def run(self):
        report_progress("step", "detail")
        return os.getpid(), sys.stdin.read()

    def echo(self, value):
        return value

    def reject(self):
        raise InvalidInput("rejected", number=3, hint="try again")

    def crash(self):
        raise KeyError("hunter2")

    def hang(self):
        report_progress("hang", "")
        time.sleep(600)

    def terminate(self):
        os.kill(os.getpid(), signal.SIGTERM)
        return "a result from during the clean-up"

    def leave_process(self):
        return subprocess.Popen(["sleep", "600"], close_fds=False).pid

    def terminate_fork(self):
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(os.getpid)
            pool.apply_async(time.sleep, [600])
            time.sleep(0.1)
        return "alive"

    def close(self):
        self._closed.touch()
        return "report"

    def masked(self, text):
        return text.replace("hunter2", "***")


def started(closed):
    child = Child(f"{__name__}:Sample", [closed], child_environment(PYTHONPATH=str(ROOT)))
    return child, child.result()[0]


def is_gone(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_results_errors_and_progress_cross_and_the_child_ends_with_all_that_it_has_started(tmp_path):
    shown, large = [], os.urandom(5_000_000)
    with Child(f"{__name__}:Sample", [tmp_path / "closed"], child_environment(PYTHONPATH=str(ROOT))) as child:
        pid, typed = child.result(lambda *progress: shown.append(progress))
        assert ([("step", "detail")], "") == (shown, typed)
        with pytest.raises(InvalidInput) as raised:
            child.call("reject")
        assert ({"number": 3}, "try again") == (raised.value.fields, raised.value.hint)
        assert large == child.call("echo", large)
        assert "alive" == child.call("terminate_fork") and not (tmp_path / "closed").exists()
        left = child.call("leave_process")
    assert "report" == child.report and is_gone(pid)
    await_("the end of the child's own process", lambda: is_gone(left))


def test_another_error_ends_the_child_after_its_clean_up_and_shows_no_secret(tmp_path, capfd):
    child, _ = started(tmp_path / "closed")
    with pytest.raises(ChildEnded) as ended:
        child.call("crash")
    assert (1, True) == (ended.value.exit_code, (tmp_path / "closed").exists())
    assert "KeyError: '***'" in (shown := capfd.readouterr().err) and "hunter2" not in shown
    with pytest.raises(ChildEnded):
        child.call("echo", 1)


def test_sigterm_gives_no_result_and_sigkill_no_clean_up(tmp_path):
    child, _ = started(tmp_path / "terminated")
    with pytest.raises(ChildEnded) as ended:
        child.call("terminate")
    assert ended.value.was_terminated and (tmp_path / "terminated").exists()
    child, pid = started(tmp_path / "killed")
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(ChildEnded) as ended:
        child.call("echo", 1)
    assert (-signal.SIGKILL, False) == (ended.value.exit_code, (tmp_path / "killed").exists())


def hang_in_child(closed):
    child, pid = started(Path(closed))
    child._send(("hang", ()))
    child.result(lambda *_: print(pid, flush=True))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_a_child_cleans_up_in_the_middle_of_a_call_if_its_parents_group_is_ended(tmp_path, number):
    code = f"from {__name__} import hang_in_child; hang_in_child({str(tmp_path / 'closed')!r})"
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stdout=subprocess.PIPE, process_group=0) as parent:
        pid = int(parent.stdout.readline())
        os.killpg(parent.pid, number)
    await_("the child's end", lambda: is_gone(pid))
    assert (tmp_path / "closed").exists()
