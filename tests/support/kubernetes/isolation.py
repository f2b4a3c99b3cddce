"""Network, mount, PID and cgroup namespaces with no route out, below the caller's cgroups. It needs root and cgroup v1."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from tests import ROOT
from tests.support.waiting import await_

ADDRESS = "10.200.0.1"
_LIMITS = {"memory": ("memory.limit_in_bytes", "14G"), "pids": ("pids.max", "8000")}
_JOIN = 'while [ "$1" != -- ]; do echo $$ > "$1/cgroup.procs"; shift; done; shift; exec "$@"'
_NAMESPACES = ("--mount", "--pid", "--net", "--ipc", "--uts", "--cgroup")


def _own_cgroups():
    """This process's folder in each hierarchy of cgroup v1."""
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    found = {name: Path(f"/sys/fs/cgroup/{name.removeprefix('name=')}{path}") for _, name, path in entries if name}
    assert "memory" in found, "the test's node needs cgroup v1"
    return found


class Isolation:
    """Its /var is in `folder`. Everything in it ends with `close`, with this process, or after `seconds_max`."""

    def __init__(self, folder, *, seconds_max, variables):
        self.folder, self._seconds_max, self._variables = folder, seconds_max, variables
        self._cgroups = {name: own / f"rollforward-node-{os.getpid()}" for name, own in _own_cgroups().items()}
        self._process, self._first = None, None

    def open(self):
        for name, cgroup in self._cgroups.items():
            cgroup.mkdir()
            for file in ("cpuset.cpus", "cpuset.mems") if name == "cpuset" else ():
                (cgroup / file).write_text((cgroup.parent / file).read_text())
            if name in _LIMITS:
                (cgroup / _LIMITS[name][0]).write_text(_LIMITS[name][1])
        unshare = ["unshare", *_NAMESPACES, "--propagation", "private", "--fork", "--kill-child", "--mount-proc"]
        script = ["bash", Path(__file__).with_name("isolate.sh"), self.folder, ADDRESS, *self._cgroups]
        environment = {"PATH": self._variables["PATH"], "SECONDS_MAX": str(self._seconds_max)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._process = subprocess.Popen(self._in_cgroups(*unshare, *script), env=environment, **pipes)
        assert b"ready\n" == self._process.stdout.readline()
        self._first = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().strip()

    def _in_cgroups(self, *words):
        return ["sh", "-ec", _JOIN, "join", *self._cgroups.values(), "--", *words]

    def _inside(self, words):
        return self._in_cgroups("nsenter", "--target", self._first, *_NAMESPACES, "env", "--chdir", ROOT, *words)

    def run(self, *words, stdin="", check=True, timeout_s=900):
        """Run a command inside, and return the completed process."""
        options = {"input": stdin, "capture_output": True, "text": True, "timeout": timeout_s}
        done = subprocess.run(self._inside(words), env=self._variables, check=False, **options)
        assert not check or done.returncode == 0, f"{words}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
        return done

    def start(self, name, *words):
        """Start a server inside, with its output in /var/log/NAME.log."""
        self.run("sh", "-c", f'setsid --fork "$@" >> /var/log/{name}.log 2>&1 < /dev/null', name, *words)

    def close(self):
        if self._process is not None:
            self._process.communicate(timeout=300)

        def are_removed():
            # A cgroup stays busy for a moment after its last process.
            for cgroup in self._cgroups.values():
                for folder, _, _ in os.walk(cgroup, topdown=False):
                    with suppress(OSError):
                        os.rmdir(folder)
            return not any(cgroup.exists() for cgroup in self._cgroups.values())

        await_("the node's cgroups are removed", are_removed, 120, every_s=0.5)
