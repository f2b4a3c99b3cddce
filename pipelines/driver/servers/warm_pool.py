"""Pre-started store server processes that wait for their configuration.

A server's imports take longer than opening its tasks, so this speeds up starts and failovers.
"""

from __future__ import annotations

import subprocess
import sys
from collections import deque
from pathlib import Path

from pipelines.config.home import in_home
from pipelines.config.settings import Settings
from pipelines.host.child_environment import child_environment
from statestore.objects.open import modules_of

# The processes of `launch_early`, which the next pool takes over.
_early: list[subprocess.Popen[bytes]] = []


def servers_log(settings: Settings, pipeline: str) -> Path:
    """The log file of a pipeline's local store servers."""
    return in_home(settings.home, "logs") / f"{pipeline}-servers.log"


def launch_early(settings: Settings, pipeline: str) -> None:
    """Start a driver's local store server processes before its own imports, so that the two overlap."""
    if not settings.store_server_addresses:
        snapshots = settings.snapshot_config()
        modules = () if snapshots is None else modules_of(snapshots.objects)
        _early.extend(_launch(servers_log(settings, pipeline), modules) for _ in range(settings.store_servers))


class WarmPool:
    """A pool of idle store server processes. Each exits when its standard input is closed.

    `modules` are extra modules to import in advance, because the configuration will need them.
    """

    def __init__(self, log_file: Path, modules: tuple[str, ...] = ()) -> None:
        self._log_file = log_file
        self._modules = modules
        self._waiting: deque[subprocess.Popen[bytes]] = deque(_early)
        _early.clear()

    def keep(self, count: int) -> None:
        """Start processes until the pool has at least `count`."""
        living = [process for process in self._waiting if process.poll() is None]
        self._waiting = deque([*living, *(_launch(self._log_file, self._modules) for _ in range(count - len(living)))])

    def take(self, config: bytes) -> subprocess.Popen[bytes]:
        """Send `config` to the oldest idle store server process, or to a new one if none is idle; return it."""
        while self._waiting:
            process = self._waiting.popleft()
            if process.poll() is None and _send_config(process, config):
                return process
            process.wait()
        process = _launch(self._log_file, self._modules)
        _send_config(process, config)
        return process

    def close(self) -> None:
        """Kill the idle processes."""
        for process in self._waiting:
            # An idle process has no state to lose.
            process.kill()
            process.wait()
            if process.stdin is not None:
                process.stdin.close()
        self._waiting.clear()


def _launch(log_file: Path, modules: tuple[str, ...]) -> subprocess.Popen[bytes]:
    with log_file.open("ab") as output:
        return subprocess.Popen(
            [sys.executable, "-m", "statestore.server", *modules],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            env=child_environment(),
            # Ctrl-C must reach only the driver, which then shuts the servers down cleanly.
            process_group=0,
        )


def _send_config(process: subprocess.Popen[bytes], config: bytes) -> bool:
    """Write the configuration line to a store server's standard input. Returns False if the process has died."""
    assert process.stdin is not None
    try:
        process.stdin.write(config + b"\n")
        process.stdin.flush()
    except BrokenPipeError:
        process.kill()
        return False
    return True
