"""Finds where a partition reaches an event time that comes from a column, which brokers cannot look up.

The driver reads ahead of the batches and decodes the time column of each record once. The answer is exact, so the batches
of a backlog take their records in the same order as one batch of the whole backlog would.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt
import pyarrow.compute as pc
import structlog

from pipelines.engine.decode import decoder
from pipelines.engine.records import Records
from pipelines.engine.source import SourceTopic
from pipelines.plan import Source

log = structlog.get_logger()
_Ints = npt.NDArray[np.int64]
# The time of a record that becomes a dead letter: it never ends a batch.
_NO_TIME = -1
# A read has a fixed cost, so it takes at least this many offsets, and otherwise a part of a batch.
_STEP_MIN = 5_000
_STEPS_PER_BATCH = 4


def _nothing() -> _Ints:
    return np.empty(0, np.int64)


@dataclass
class _ReadAhead:
    """The offsets and times of one partition's records from `start` up to `end`, exclusive."""

    start: int
    end: int
    offsets: _Ints = field(default_factory=_nothing)
    times: _Ints = field(default_factory=_nothing)

    def since(self, start: int) -> _ReadAhead:
        """What remains for a batch that begins at `start`."""
        if not self.start <= start <= self.end:
            return _ReadAhead(start, start)
        first = np.searchsorted(self.offsets, start)
        return _ReadAhead(start, self.end, self.offsets[first:], self.times[first:])

    def first(self, time_ms: int) -> int | None:
        """The offset of the first record with this time or a later one."""
        reached = self.times >= time_ms
        return int(self.offsets[reached.argmax()]) if reached.any() else None


class ColumnTimes:
    """The event times of one query's source. Keeps only those that no batch has taken yet."""

    def __init__(self, source: Source, topic: SourceTopic) -> None:
        if source.value_format == "json" and source.wrapped:
            columns = tuple(column for column in source.columns if column.key or column.name == source.timestamp)
            source = replace(source, columns=columns)
        self._decode = decoder(source, (), lambda *_counts: None)
        self._topic = topic
        self._ahead: dict[int, _ReadAhead] = {}

    def first_at(self, time_ms: int, starts: Mapping[int, int], most: int) -> dict[int, int]:
        """By partition, the first offset from `starts` on with this time or a later one; the log's end if there is none.

        Reading stops once more than `most` offsets lie before the answers. The remaining answers are then lower bounds.
        """
        step = max(_STEP_MIN, most // (_STEPS_PER_BATCH * len(starts)))
        ends, found, room = self._topic.stable_ends(), {}, most
        for partition, start in sorted(starts.items()):
            ahead = self._ahead[partition] = self._ahead.get(partition, _ReadAhead(start, start)).since(start)
            while (first := ahead.first(time_ms)) is None and ahead.end < min(ends[partition], start + room + 1):
                self._read(partition, ahead, min(ends[partition], ahead.end + step))
            found[partition] = ahead.end if first is None else first
            room -= found[partition] - start
        return found

    def _read(self, partition: int, ahead: _ReadAhead, end: int) -> None:
        offsets, times = [ahead.offsets], [ahead.times]
        for part in self._topic.parts((self._topic.range(partition, ahead.end, end),)):
            for block in part.records():
                offsets.append(block.offsets.to_numpy())
                times.append(self._times(block))
        ahead.end, ahead.offsets, ahead.times = end, np.concatenate(offsets), np.concatenate(times)

    def _times(self, block: Records) -> _Ints:
        try:
            (rows,) = self._decode([block])
        except Exception as error:
            # The batch fails the same way, and its search for poison records must get the chance to find the cause.
            log.warning("cannot read event times ahead", partition=block.partition, error=type(error).__name__)
            return np.full(len(block), _NO_TIME, np.int64)
        times: _Ints = pc.if_else(rows.column("__error").is_null(), rows.column("ROWTIME"), _NO_TIME).to_numpy()
        return times
