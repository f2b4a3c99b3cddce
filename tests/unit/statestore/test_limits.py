"""The limits of a container, read from the files of cgroup v1 and v2."""

import pytest

from statestore.runtime.limits import Limits, Memory
from tests.support.cgroups import GIB, Cgroups


@pytest.fixture(autouse=True)
def eight_cores(monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))


def read(limits):
    return limits.cores(), limits.memory(), limits.oom_kills()


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("own", "root", "limited"),
    [("/", "/", ""), ("/docker/a", "/docker/a", ""), ("/slice/unit", "/", "slice/unit"), ("/slice/unit", "/", "slice")],
    ids=["cgroup namespace", "mounted subtree", "systemd unit", "ancestor"],
)
def test_limits_are_found_and_the_page_cache_counts_as_free(tmp_path, version, own, root, limited):
    files = Cgroups(tmp_path, version, own=own, root=root)
    if version == 1:
        stat = f"rss 1\ntotal_cache {4 * GIB}\ntotal_rss {GIB}\ntotal_shmem {GIB}"
        files.write(f"cpu,cpuacct/{limited}", {"cpu.cfs_quota_us": 150_000, "cpu.cfs_period_us": 100_000})
        files.write(f"memory/{limited}", {"memory.limit_in_bytes": 6 * GIB, "memory.stat": stat})
        files.write(f"memory/{limited}", {"memory.oom_control": "oom_kill_disable 0\noom_kill 3"})
    else:
        stat = f"anon {GIB}\nfile {4 * GIB}\nshmem {GIB}"
        files.write(f"v2/{limited}", {"cpu.max": "150000 100000", "memory.max": 6 * GIB, "memory.stat": stat})
        files.write(f"v2/{limited}", {"memory.events": "oom 5\noom_kill 3"})
    assert (1.5, Memory(6 * GIB, 2 * GIB, is_hard=True), 3) == read(files.limits)


@pytest.mark.parametrize("version", [1, 2])
def test_without_limits_the_machine_counts(tmp_path, version):
    files = Cgroups(tmp_path, version)
    files.write("v2", {"cpu.max": "max 100000", "memory.max": "max"})
    files.write("cpu,cpuacct", {"cpu.cfs_quota_us": -1, "cpu.cfs_period_us": 100_000})
    files.write("memory", {"memory.limit_in_bytes": 2**63 - 4096})
    assert (8, Memory(64 * GIB, 16 * GIB), 0) == read(files.limits)
    assert 8 == Limits(tmp_path / "missing").cores()


@pytest.mark.parametrize(("swap", "is_hard"), [("max", False), (0, True)])
def test_a_limit_is_hard_only_without_swap(tmp_path, swap, is_hard):
    files = Cgroups(tmp_path, swap_kib=1 << 20)
    files.write("v2", {"memory.max": GIB, "memory.swap.max": swap})
    assert is_hard == files.limits.memory().is_hard


def test_the_limit_of_a_hidden_parent_is_read_on_v1(tmp_path):
    files = Cgroups(tmp_path, 1)
    stat = f"hierarchical_memory_limit {4 * GIB}\ntotal_rss {3 * GIB}"
    files.write("memory", {"memory.limit_in_bytes": 2**63 - 4096, "memory.stat": stat})
    assert Memory(4 * GIB, 3 * GIB, is_hard=True) == files.limits.memory()


def test_the_limit_of_a_hidden_parent_can_be_declared_on_v2(tmp_path):
    Cgroups(tmp_path).write("v2", {"memory.max": "max", "memory.stat": f"anon {3 * GIB}"})
    assert Memory(4 * GIB, 3 * GIB, is_hard=True) == Limits(tmp_path / "proc", memory_limit_bytes=4 * GIB).memory()
