"""Holds the inputs of a time-aligned stage back to the event time that the slowest of them has reached.

Without this, a join takes a stream record as soon as it exists, although a table update with an earlier time may still be
on its way. An input that has had no new record for `max_input_idle_s` holds nothing back until it gets one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from pipelines.sources.inputs import StageSources, of_input
from statestore.log.batch_log import split_slot


@dataclass(frozen=True)
class _Seen:
    """An input's end offsets, since when it has had them, and its newest event time; -1 if it has no record."""

    ends: dict[int, int]
    since: float
    time_ms: int


class IdleInputs:
    """Follows when each input of one stage last got a record."""

    def __init__(self, sources: StageSources, limit_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._sources, self._limit_s, self._clock = sources, limit_s, clock
        self._seen: dict[int, _Seen] = {}

    def held_back(self, at: Mapping[int, int], ends: Mapping[int, int], most: int) -> dict[int, int]:
        """`ends`, moved back to the time of the slowest input that is not idle. The next two batches take `most` offsets."""
        now = self._clock()
        for number in range(len(self._sources.topics)):
            mine, seen = of_input(ends, number), self._seen.get(number)
            if seen is None or seen.ends != mine:
                newest = self._sources.newest_time(number, mine)
                self._seen[number] = _Seen(mine, now, max(newest, -1 if seen is None else seen.time_ms))
        active = {number: seen.time_ms for number, seen in self._seen.items() if now - seen.since < self._limit_s}
        held = dict(ends)
        for slot, end in ends.items():
            others = [time_ms for number, time_ms in active.items() if number != split_slot(slot)[0]]
            if others and end > at.get(slot, end):
                # One slot at a time: each answer must be exact for `most` offsets of its own.
                found = self._sources.first_at(min(others) + 1, {slot: at[slot]}, most, {slot: end})[slot]
                held[slot] = min(max(found, at[slot]), end)
        return held
