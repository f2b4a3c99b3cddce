"""Recognizes fork servers and their forks."""

from pathlib import Path

import psutil

from pipelines.host.processes import runs
from statestore.forking.server import FORK_FLAG

_PF_FORKNOEXEC = 0x40


def is_forked(pid: int) -> bool:
    """Whether the kernel says that the process has executed no program since its fork."""
    flags = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6]
    return bool(int(flags) & _PF_FORKNOEXEC)


def fork_server_of(pid: int) -> psutil.Process:
    """The fork server of an agent, watcher or driver."""
    children = [child for child in psutil.Process(pid).children() if runs(child.pid)]
    [found] = [child for child in children if {FORK_FLAG, "pipelines.fork_server"} & set(child.cmdline())]
    return found
