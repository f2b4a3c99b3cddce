"""Which pipeline ends when memory runs out, and what its cause says. Small real processes stand in for drivers."""

import socket
import subprocess
import sys
from contextlib import ExitStack, closing

import psutil
import pytest

from ops.agent.memory import MemoryGuard
from ops.agent.watcher import Watcher
from ops.drivers import control
from ops.drivers.driver_processes import DRIVER_MODULE
from pipelines.config.settings import Settings
from pipelines.host import out_of_memory
from pipelines.host.processes import runs, started_of
from pipelines.metastore.registry import RUNNING, Registry
from statestore.errors import Unavailable
from tests.support.cgroups import Cgroups
from tests.support.metastore import LocalLog
from tests.support.waiting import await_

# Its child holds the memory, as a JVM would.
DRIVER = """
import os, sys
if os.fork():
    os.wait()
held = []
for line in sys.stdin:
    held.append(b"x" * (int(line) << 20))
    print(flush=True)
"""


class Container(Cgroups):
    """A limit of 100 MiB, which no kernel enforces."""

    def __init__(self, folder, stack):
        super().__init__(folder)
        self.write("pipelines", {"__init__.py": "", "driver_process.py": DRIVER})
        self.settings, self._stack = Settings(home=folder / "home"), stack
        self.registry = stack.enter_context(closing(Registry(f"sqlite:///{folder}/db")))
        self.log = LocalLog(self.registry.engine)
        self.guard = MemoryGuard(self.settings.home, self.limits)

    def start(self, name, mib):
        how = {"cwd": self.folder, "env": {"ROLLFORWARD_HOME": str(self.settings.home)}, "start_new_session": True}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        driver = subprocess.Popen([sys.executable, "-m", DRIVER_MODULE, name], **how, **pipes)
        grow(self._stack.enter_context(driver), mib)
        self.log.define(name, desired=RUNNING)
        process = {"pid": driver.pid, "process_started": started_of(driver.pid), "host": socket.gethostname()}
        self.registry.driver_started(name, **process)
        return driver

    def check(self, used_mib):
        self.write("v2", {"memory.max": 100 << 20, "memory.stat": f"anon {used_mib << 20}"})
        self.guard.check()

    def watcher(self):
        return Watcher(self.settings, self.registry, print, bool)

    def cause(self, name):
        return control.status(self.registry, name).needs_recovery


def grow(driver, mib):
    print(mib, file=driver.stdin, flush=True)
    assert driver.stdout.readline()


@pytest.fixture
def container(tmp_path, monkeypatch):
    with ExitStack() as stack:
        container = Container(tmp_path, stack)
        monkeypatch.setattr(out_of_memory, "Limits", lambda: container.limits)
        yield container


def test_the_pipeline_that_has_grown_is_killed_and_a_larger_one_is_not(container):
    large, leaking = container.start("large", 40), container.start("leaking", 0)
    [child] = psutil.Process(leaking.pid).children()
    container.check(65)
    sizes = container.guard.sizes
    assert 40 << 20 == pytest.approx(sizes["large"] - sizes["leaking"], rel=0.1)
    assert sum(sizes.values()) + (25 << 20) == container.guard.capacity_bytes
    grow(leaking, 26)
    container.check(89)
    assert runs(leaking.pid)
    container.check(91)
    assert [True, False, False] == [runs(each.pid) for each in (large, leaking, child)]
    container.watcher().record_deaths()
    assert "died: out of memory: it used" in container.cause("leaking")


def test_a_start_that_does_not_fit_fails_with_that_cause(container):
    running = container.start("running", 40)
    container.check(60)
    container.start("new", 20)
    uses = iter([95])
    with pytest.raises(Unavailable, match=r"did not start.*out of memory"):
        control.launch(
            container.settings, container.registry, "new", on_progress=lambda *_: container.check(next(uses, 60))
        )
    assert runs(running.pid)


@pytest.mark.parametrize(("gib_per_s", "used_mib", "pause_s"), [(0.01, 0, 2.0), (1 / 16, 58, 0.5), (1 / 16, 89, 0.1)])
def test_the_next_check_comes_before_the_free_memory_can_be_allocated(
    container, monkeypatch, gib_per_s, used_mib, pause_s
):
    monkeypatch.setattr("ops.agent.memory._BYTES_PER_CORE_S", gib_per_s * 2**30 / container.limits.cores())
    container.guard = MemoryGuard(container.settings.home, container.limits)
    container.check(used_mib)
    assert pause_s == pytest.approx(container.guard.pause_s)


def test_no_pipeline_is_killed_for_the_memory_of_other_programs(container):
    driver = container.start("p", 0)
    container.check(99)
    assert runs(driver.pid)


@pytest.mark.parametrize(("kills", "cause"), [(2, "killed by SIGKILL"), (3, "out of memory: killed by the kernel")])
def test_a_kill_is_blamed_on_memory_only_if_the_kernel_has_counted_one(container, kills, cause):
    container.write("v2", {"memory.events": "oom_kill 2"})
    driver, watcher = container.start("p", 0), container.watcher()
    container.write("v2", {"memory.events": f"oom_kill {kills}"})
    driver.kill()
    await_("its end", lambda: not runs(driver.pid))
    watcher.record_deaths()
    assert container.cause("p").endswith(cause)


def test_a_failed_driver_names_a_lack_of_memory(container):
    def is_named(error, jvm_code=None):
        return out_of_memory.failure_text(error, jvm_code, kernel).startswith("out of memory: ")

    kernel, other = out_of_memory.KernelKills(), OSError("connection refused")
    crash = RuntimeError("Python worker exited unexpectedly (crashed)")
    assert (
        is_named(MemoryError()) and is_named(RuntimeError("java.lang.OutOfMemoryError: heap")) and is_named(other, 52)
    )
    assert not is_named(other, -9) and not is_named(crash)
    container.write("v2", {"memory.events": "oom_kill 1"})
    assert is_named(other, -9) and is_named(crash) and not is_named(other)
