"""Records per second, CPU per record and cold start of each system on each workload, interleaved over rounds."""

from __future__ import annotations

import time
from pathlib import Path

from tests.benchmarks import cpu, topics
from tests.benchmarks.progress import Window, watch
from tests.benchmarks.rounds import Figures, Found, Tell, interleaved
from tests.benchmarks.systems import Broker, System
from tests.benchmarks.workloads import Workload

# The share of each run's records that is warm-up. A fresh JVM takes three times as long for the first million as for
# the third.
WARM_UP_SHARE = 0.4
RUN_TIMEOUT_S = 3_600.0
# Longer than any commit interval here.
SETTLED_S = 4.0
UNITS = {
    "records_per_s": "records/s",
    "cpu_us_per_record": "µs",
    "commit_interval_s": "s",
    "partition_commit_interval_s": "s",
    "first_commit_s": "s",
    "records": "records",
    "first_minute_records": "records",
    "whole_run_s": "s",
    "memory_mb": "MiB",
    "whole_run_records_per_s": "records/s",
}


def measure(system: System, records: int, run_s: float) -> Figures:
    """One run over the topic's `records`, for about `run_s` at most. Its output is checked first."""
    workload = system.workload
    may_stop = workload.expected_up_to is not None and system.stops_cleanly
    system.prepare()
    system.start()
    memory = PeakMemory(system)
    watched = watch(
        system.committed,
        system.cpu_meter(),
        memory.sample,
        warm_up_share=WARM_UP_SHARE,
        total=records,
        stop_after_s=run_s if may_stop else RUN_TIMEOUT_S,
        timeout_s=RUN_TIMEOUT_S,
    )
    if workload.expected_up_to is not None and watched.records < records:
        system.require_correct(workload.expected_up_to(records, system.stop()))
    else:
        if workload.expected_up_to is None:
            await_settled(system)
        system.require_correct(workload.expected(records))
    figures = steady_figures(watched.steady) if watched.steady else {}
    if (interval_s := system.partition_interval_s()) is not None:
        figures["partition_commit_interval_s"] = interval_s
    if watched.early_records is not None:
        figures["first_minute_records"] = watched.early_records
    return figures | {
        "first_commit_s": watched.first_commit_s,
        "whole_run_records_per_s": watched.records / watched.whole_s,
        "whole_run_s": watched.whole_s,
        "memory_mb": memory.most / 2**20,
    }


class PeakMemory:
    """The peak memory of a system's processes together, sampled every two seconds."""

    def __init__(self, system: System) -> None:
        self.most = 0
        self._system, self._next = system, 0.0

    def sample(self) -> None:
        """Raises if the system has died."""
        self._system.require_alive()
        if time.monotonic() >= self._next:
            self._next = time.monotonic() + 2
            self.most = max(self.most, sum(cpu.allocated_bytes(self._system.pid).values()))


def steady_figures(window: Window) -> Figures:
    """Rates of a run's steady state; CPU by kind of process where there are several kinds."""
    per_record = {kind: spent / window.records * 1e6 for kind, spent in window.cpu.items()}
    return {
        "records_per_s": window.records / window.seconds,
        "cpu_us_per_record": sum(per_record.values()),
        **{f"cpu_us_per_record_{kind}": spent for kind, spent in per_record.items() if len(per_record) > 1},
        "commit_interval_s": window.seconds / window.commits,
        "records": float(window.records),
    }


def await_settled(system: System, timeout_s: float = 120) -> None:
    """Wait until output stops. Needed for two-stage systems, whose progress is only known to within a few records."""
    deadline = time.monotonic() + timeout_s
    before = -1
    while before != (now := topics.end_offsets(system.broker.bootstrap, system.run)):
        if time.monotonic() > deadline:
            raise TimeoutError(f"{system.name} goes on writing without input")
        before = now
        time.sleep(SETTLED_S)


class Input:
    """Topics of one workload, filled when they are first needed: a slow system gets a shorter one."""

    def __init__(self, bootstrap: str, workload: Workload, asked: int, tell: Tell) -> None:
        self._bootstrap = bootstrap
        self._workload = workload
        self._asked = asked
        self._tell = tell
        self._made: set[int] = set()
        self.prefix = f"source-{workload.name}-"

    def of(self, system: type[System]) -> tuple[str, int]:
        """The topic for a system, and how many records it has."""
        most = self._asked if system.most is None else min(self._asked, system.most)
        records = self._workload.records(most)
        topic = f"{self.prefix}{records}"
        if records not in self._made:
            self._tell(f"filling {topic}")
            topics.create(self._bootstrap, topic)
            self._workload.fill(self._bootstrap, topic, records)
            self._made.add(records)
        return topic, records


def run_workload(
    broker: Broker,
    workload: Workload,
    systems: list[type[System]],
    *,
    records: int,
    rounds: int,
    run_s: float,
    folder: Path,
    tell: Tell,
) -> Found:
    """Each system's results per round, or why there are none."""
    source = Input(broker.bootstrap, workload, records, tell)

    def one(kind: type[System], run: str) -> Figures:
        topic, count = source.of(kind)
        system = kind(broker, workload, topic, run, folder / run)
        try:
            return measure(system, count, run_s)
        finally:
            system.close()
            system.remove()

    found = interleaved(workload.name, systems, rounds, one, tell)
    topics.delete_all_of(broker.bootstrap, source.prefix)
    return found
