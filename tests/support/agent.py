"""A real agent, and commands that run as if in a container of their own."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.drivers.driver_processes import detached_drivers, end_process
from ops.machine.environment import driver_environment
from ops.mailbox.tables import Mailbox
from pipelines.metastore.registry import Registry
from tests.support.waiting import await_

_UNSHARE = ("unshare", *(["--map-root-user"] if os.geteuid() else []), "--pid", "--fork", "--mount-proc")


@cache
def has_namespaces():
    with suppress(FileNotFoundError):
        return subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode == 0
    return False


class AgentWorld:
    """`settings` are the callers'. The agent has its own data directory and shares only the database and Kafka.

    Worlds with the same `folder` and different names are agents of one group.
    """

    def __init__(self, settings, folder, name="main"):
        # Short, because the store servers' sockets are below it.
        self._machine = tempfile.TemporaryDirectory(prefix="agent")
        self.machine, self.folder, self.name = Path(self._machine.name), folder, name
        url = settings.metastore_url or f"sqlite:///{folder / 'shared.db'}"
        self.settings = settings.model_copy(update={"agent": "main", "metastore_url": url})
        self.home, self.points, self.log = self.machine / "home", self.machine / "points", folder / f"agent-{name}.log"
        self.points.mkdir()
        self._errors = self.log.open("ab")
        self.registry = Registry(url)
        self.mailbox = Mailbox(self.registry.engine, name)
        self.process = self._terminal = None

    def start(self, *flags, wait=True):
        flags = flags if self.name == "main" else ("--name", self.name, *flags)
        environment = driver_environment(self.settings.model_copy(update={"home": self.home}))
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "ops.cli.main", "agent", *flags],
                env={**environment, "TMPDIR": str(self.machine), "ROLLFORWARD_FAILPOINTS": str(self.points)},
                stdout=log,
                stderr=log,
            )
        if wait:
            self.await_("its heartbeat", lambda: (row := self.mailbox.process()) and row.pid == self.process.pid)

    def tail(self):
        """The end of the agent's and the containers' stderr."""
        return self.log.read_text()[-3000:]

    def await_(self, what, found):
        return await_(what, found, tail=self.tail)

    def drivers(self):
        """The pids of the drivers on the agent's machine."""
        return [process.pid for _, process in detached_drivers(self.home)]

    def container(self, *words, **variables):
        """Start `python -m WORDS`. Where the kernel allows it, it sees neither the agent's processes nor its disk."""
        command = [sys.executable, "-m", *words]
        if has_namespaces():
            command = [*_UNSHARE, "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(self.machine), *command]
        return subprocess.Popen(
            command,
            env={**driver_environment(self.settings), **variables},
            cwd=self.folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
            start_new_session=True,
        )

    def command(self, *words, code=0, parse=True):
        """What a command prints in a container; parsed, with --json."""
        self._terminal = self._terminal or self.container(__name__)
        print(json.dumps(words), file=self._terminal.stdin, flush=True)
        found, out, both = json.loads(self._terminal.stdout.readline() or pytest.fail(self.tail()))
        assert found == code, f"{both}\n{self.tail()}"
        if "--json" not in words:
            return both
        return json.loads(out) if parse else out

    def close(self):
        if self._terminal is not None:
            end_container(self._terminal)
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        for pid in self.drivers():
            # Its store servers too, which would go on writing for a moment.
            end_process(pid, timeout_s=0)
        self.await_("the drivers' end", lambda: not self.drivers())
        self.registry.close()
        self._errors.close()
        self._machine.cleanup()


def end_container(process):
    """SIGKILL its process group and all its descendants, also those in sessions of their own."""
    family = psutil.Process(process.pid).children(recursive=True)
    os.killpg(process.pid, signal.SIGKILL)
    for member in family:
        with suppress(psutil.NoSuchProcess):
            member.kill()
    process.communicate()


if __name__ == "__main__":
    # One process for all of a test's commands, since imports are most of a command's time.
    for line in sys.stdin:
        result = CliRunner().invoke(app, json.loads(line), catch_exceptions=False)
        print(json.dumps([result.exit_code, result.stdout, result.output]), flush=True)
