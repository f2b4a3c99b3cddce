"""The stream times that keys had before a rescale.

A new task has keys of several old tasks. It starts at the earliest of their stream times, so that the rescale makes no
row late. The note `inherited.<tasks>.<task>` keeps each later one: the keys whose hash modulo `<tasks>` is `<task>` have
reached at least that time. So what was closed for them stays closed. A task deletes such a note once it has caught up.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import gcd

import numpy as np
import pyarrow as pa

from pipelines.operators.base import TaskContext
from pipelines.operators.keys import Ints
from statestore.columnar.murmur3 import murmur3

INHERITED = "inherited."


class KeyTimes:
    """The stream time that each key of a stage has reached, by its tasks' `stream_times`, in order, and their `notes`.

    earliest_ms, latest_ms: no key's time is outside these.
    """

    def __init__(self, stream_times: Sequence[int], notes: Iterable[Mapping[str, int]] = ()) -> None:
        # By a number of tasks, present or earlier, and the task.
        self._times = {(len(stream_times), task): time_ms for task, time_ms in enumerate(stream_times)}
        for name, time_ms in (note for task in notes for note in task.items() if note[0].startswith(INHERITED)):
            tasks, task = map(int, name.removeprefix(INHERITED).split("."))
            self._times[tasks, task] = max(time_ms, self._times.get((tasks, task), -1))
        self.earliest_ms, self.latest_ms = min(stream_times, default=-1), max(self._times.values(), default=-1)

    def of(self, keys: pa.BinaryArray) -> Ints:
        """The stream time of each routing key; -1 for none. A null key counts as an empty one."""
        hashes, found = murmur3(keys.fill_null(b"")), np.full(len(keys), -1)
        by_count = {tasks: np.full(tasks, -1) for tasks, _ in self._times}
        for (tasks, task), time_ms in self._times.items():
            by_count[tasks][task] = time_ms
        for tasks, times in by_count.items():
            found = np.maximum(found, times[hashes % tasks])
        return found

    def notes_for(self, task: int, tasks: int, stream_time_ms: int) -> dict[str, int]:
        """The notes that task number `task` of `tasks` needs at this stream time: the later times of keys it can get."""
        return {
            f"{INHERITED}{count}.{number}": time_ms
            for (count, number), time_ms in self._times.items()
            if time_ms > stream_time_ms and (task - number) % gcd(tasks, count) == 0
        }


def with_inherited(times: Ints, keys: pa.BinaryArray, context: TaskContext) -> Ints:
    """Raise the stream time at each row, `times`, to the time that the row's routing key had before a rescale.

    Also deletes the notes that the task's stream time has reached. Call it before that is advanced for these rows.
    """
    names = [name for name in context.notes if name.startswith(INHERITED)]
    if not names:
        return times
    for name in names:
        if context.notes[name] <= context.stream_time_ms:
            del context.notes[name]
    return np.maximum(times, KeyTimes((), [context.notes]).of(keys))
