"""Folders that stand in for /proc and /sys/fs/cgroup."""

from statestore.runtime.limits import Limits

GIB = 1 << 30


class Cgroups:
    """A machine with 64 GiB, of which 16 are in use. The process is in the cgroup `own`, and `root` is mounted."""

    def __init__(self, folder, version=2, *, own="/", root="/", swap_kib=0):
        self.folder = folder
        groups = [f"0::{own if version == 2 else '/'}"]
        mounts = ["1 0 8:1 / / rw shared:1 - ext4 /dev/sda rw", f"2 1 0:2 {root} {folder}/v2 rw - cgroup2 cgroup2 rw"]
        for name in ("cpuset", "cpu,cpuacct", "memory") if version == 1 else ():
            groups.append(f"1:{name}:{own}")
            mounts.append(f"3 1 0:3 {root} {folder}/{name} rw master:5 - cgroup cgroup rw,{name}")
        machine = f"MemTotal: {64 << 20} kB\nMemAvailable: {48 << 20} kB\nSwapTotal: {swap_kib} kB"
        self.write("proc", {"self/cgroup": "\n".join(groups), "self/mountinfo": "\n".join(mounts), "meminfo": machine})
        self.limits = Limits(folder / "proc")

    def write(self, below, files):
        for name, text in files.items():
            file = self.folder / below / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{text}\n")
