"""Simulated machines on a private network, made of Linux namespaces. Needs root, iproute2 and util-linux.

`run_isolated` runs a module in namespaces of its own, which have no route to anything else. That module creates a `Lan`
and its hosts there. When it ends, for any reason, the kernel removes all their processes, links and mounts.
"""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from tests import ROOT

_UNSHARE = ("unshare", "--net", "--uts", "--ipc", "--pid", "--mount", "--mount-proc", "--fork", "--kill-child")
_TOOLS = ("ip", "nsenter", "setpriv", "unshare")
_BRIDGE = "lan"
# A host's first process. It reaps orphans, as init does.
_INIT = "import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN); print(flush=True); signal.pause()"
_BOOT = """set -e
hostname "$1"
mount -t tmpfs none "$TMPDIR"
cat /proc/sys/kernel/random/uuid > "$TMPDIR/boot_id"
mount --bind "$TMPDIR/boot_id" /proc/sys/kernel/random/boot_id
mount --bind "$2" "$3"
exec "$4" -c "$5"
"""


def can_isolate():
    if os.geteuid() or not all(map(shutil.which, _TOOLS)):
        return False
    return subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode == 0


def run_isolated(module, *arguments):
    """Run `python -m MODULE ARGUMENTS` in new namespaces, and return its exit code. It is killed if the caller is."""
    command = ["setpriv", "--pdeathsig", "KILL", *_UNSHARE, sys.executable, "-m", module, *arguments]
    with tempfile.TemporaryDirectory(prefix="lan") as temporary:
        return subprocess.run(command, env={**os.environ, "TMPDIR": temporary}, cwd=ROOT, check=False).returncode


def is_isolated():
    """Whether this process was started by `run_isolated`."""
    return os.getpid() == 1 and not _run("ip", "route").strip()


def _run(*command):
    ended = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, f"{command}: {ended.stderr}"
    return ended.stdout


def _address(number):
    return f"10.67.0.{10 + number}"


def _mac(number):
    return f"02:00:00:00:00:{10 + number:02x}"


class Lan:
    """A bridge with `count` hosts, numbered from 1. This process is on it too, at `address`, and is never cut off."""

    address = _address(0)

    def __init__(self, folder, count):
        assert is_isolated(), "a Lan would change this machine's network; use run_isolated"
        names = ["shared", *(f"host{number}" for number in range(1, count + 1))]
        lines = ["127.0.0.1 localhost", *(f"{_address(number)} {name}" for number, name in enumerate(names))]
        (folder / "etc-hosts").write_text("\n".join(lines) + "\n")
        _run("mount", "--bind", folder / "etc-hosts", "/etc/hosts")
        for private in (os.environ["TMPDIR"], "/dev/shm"):
            _run("mount", "-t", "tmpfs", "none", private)
        socket.sethostname(names[0])
        _run("ip", "link", "add", _BRIDGE, "address", _mac(0), "type", "bridge")
        _connect((), _BRIDGE, 0, count)
        self.hosts = {number: Host(folder, number, count) for number in range(1, count + 1)}


def _connect(enter, link, number, count):
    commands = ["link set lo up", f"address add {_address(number)}/24 dev {link}", f"link set {link} up"]
    # With ARP, a sender would learn within seconds that a host is unreachable. Behind a router it never does.
    others = (other for other in range(count + 1) if other != number)
    commands += [f"neigh add {_address(other)} lladdr {_mac(other)} dev {link} nud permanent" for other in others]
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Host:
    """A machine with its own address, name, boot id, processes and temporary files.

    It sees its `disk` in place of `folder`, and nothing else of that folder.
    """

    def __init__(self, folder, number, count):
        self.name, self.address, self.folder = f"host{number}", _address(number), folder
        self.disk = folder / self.name
        self.disk.mkdir()
        boot = ["sh", "-c", _BOOT, "boot", self.name, self.disk, folder, sys.executable, _INIT]
        self._process = subprocess.Popen([*_UNSHARE, *boot], stdout=subprocess.PIPE, cwd="/")
        assert self._process.stdout.readline(), f"{self.name} did not boot"
        (init,) = psutil.Process(self._process.pid).children()
        self._enter = ("nsenter", f"--target={init.pid}", "--net", "--uts", "--ipc", "--pid", "--mount")
        peer = ["peer", "name", "eth0", "address", _mac(number), "netns", init.pid]
        _run("ip", "link", "add", self.name, "type", "veth", *peer)
        _run("ip", "link", "set", self.name, "master", _BRIDGE, "up")
        _connect(self._enter, "eth0", number, count)

    def command(self, *words):
        """The command line that runs `words` on this host, in its view of the folder."""
        return [*self._enter, "env", f"--chdir={self.folder}", *map(str, words)]

    def outside(self, path):
        """The path under which other processes see one of this host's files."""
        return self.disk / Path(path).relative_to(self.folder)

    def cut(self):
        """Drop every packet from and to this host. Its link stays up, and no peer gets an error."""
        _run("ip", "link", "set", self.name, "nomaster")

    def restore(self):
        _run("ip", "link", "set", self.name, "master", _BRIDGE)
