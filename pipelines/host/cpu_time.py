"""The CPU time of this process and its descendants."""

from __future__ import annotations

from contextlib import suppress

import psutil

from statestore.runtime.clock import Deadline

# Finding the descendants reads the status of every process of the machine.
_SEARCH_S = 10.0


def cpu_seconds() -> float:
    """CPU time of this process and of all its descendants so far, ended ones included."""
    total = 0.0
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        try:
            times = process.cpu_times()
        except psutil.NoSuchProcess:
            continue
        total += times.user + times.system + times.children_user + times.children_system
    return total


class CpuTime:
    """Counts the CPU seconds of a driver, its own store servers, its JVM and Spark's workers. Not thread-safe.

    Unlike `cpu_seconds`, it is cheap enough to read around every batch, and does not jump when a process comes or goes.
    """

    def __init__(self) -> None:
        self._seconds = 0.0
        self._readings: dict[psutil.Process, float | None] = {}
        self._search = Deadline(0)

    def seconds(self) -> float:
        """A total that never falls. A process counts from the call that finds it, until the last one before its exit."""
        if self._search.has_passed:
            self._search = Deadline(_SEARCH_S)
            own = psutil.Process()
            self._readings = {each: self._readings.get(each) for each in (own, *own.children(recursive=True))}
        for process, before in self._readings.items():
            with suppress(psutil.Error):
                times = process.cpu_times()
                now = self._readings[process] = times.user + times.system
                self._seconds += 0.0 if before is None else max(0.0, now - before)
        return self._seconds
