"""Finds where a partition reaches an event time that comes from a column, which brokers cannot look up.

The driver reads ahead of the batches and decodes the time column of each record once. For records in time order the answer
is exact. A lone record with a later time is passed over: the query may well discard it, and ending the partition's batch there
would let the other partitions run ahead and make all the records after it late.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import numpy.typing as npt
import structlog

from pipelines.formats.decode import decoder
from pipelines.formats.records import Records
from pipelines.plan import Source
from pipelines.sources.topic import SourceTopic
from statestore.errors import RollforwardError

log = structlog.get_logger()
_Ints = npt.NDArray[np.int64]
# A partition has reached a time at a record of that time if most of this many records from there on have reached it too.
_WITNESSES = 32
# A read has a fixed cost, so it takes at least this many offsets, and otherwise a part of a batch.
_STEP_MIN = 5_000
_STEPS_PER_BATCH = 4


def _nothing() -> _Ints:
    return np.empty(0, np.int64)


@dataclass(frozen=True)
class _ReadAhead:
    """The offsets and times of one partition's records that have a time, from `start` up to `end`, exclusive."""

    start: int
    end: int
    offsets: _Ints = field(default_factory=_nothing)
    times: _Ints = field(default_factory=_nothing)

    def since(self, start: int) -> _ReadAhead:
        """What remains for a batch that begins at `start`."""
        if start == self.start:
            return self
        if not self.start <= start <= self.end:
            return _ReadAhead(start, start)
        first = np.searchsorted(self.offsets, start)
        return _ReadAhead(start, self.end, self.offsets[first:], self.times[first:])

    @property
    def undecided(self) -> int:
        """The first offset for which too few records have been read to tell whether a time is reached there."""
        return int(self.offsets[-_WITNESSES:][0]) if len(self.offsets) else self.end

    @cached_property
    def _latest(self) -> _Ints:
        """The running maximum of `times`."""
        return np.maximum.accumulate(self.times)

    def first(self, time_ms: int, *, is_complete: bool) -> int | None:
        """The offset at which this time is reached; None if it is not, or if that depends on records not yet read."""
        # No earlier record has this time. Unless that one is an outlier, the first piece holds the answer.
        begin, size = int(np.searchsorted(self._latest, time_ms)), _WITNESSES
        while begin < len(self.times):
            reached = self.times[begin : begin + size + _WITNESSES] >= time_ms
            counts = np.concatenate([[0], np.cumsum(reached)])
            rows = np.flatnonzero(reached[:size])
            stops = np.minimum(rows + _WITNESSES, len(reached))
            confirmed = 2 * (counts[stops] - counts[rows]) > (stops - rows if is_complete else _WITNESSES)
            if confirmed.any():
                return int(self.offsets[begin + rows[confirmed.argmax()]])
            begin, size = begin + size, 4 * size
        return None


class ColumnTimes:
    """The event times of one query's source. Keeps only those that no batch has taken yet."""

    def __init__(self, source: Source, topic: SourceTopic) -> None:
        self._decode = decoder(source, (), lambda *_counts: None, used=())
        self._topic = topic
        self._ahead: dict[int, _ReadAhead] = {}

    def first_at(self, time_ms: int, starts: Mapping[int, int], most: int, ends: Mapping[int, int]) -> dict[int, int]:
        """By partition, the offset between `starts` and `ends` at which this time is reached; the end if it is not.

        Reading stops once more than `most` offsets lie before the answers. The remaining answers are then lower bounds.
        """
        step = max(_STEP_MIN, most // (_STEPS_PER_BATCH * len(starts)))
        found, room = {}, most
        for partition, start in sorted(starts.items()):
            ahead = self._ahead[partition] = self._ahead.get(partition, _ReadAhead(start, start)).since(start)
            end = ends[partition]
            while True:
                first = ahead.first(time_ms, is_complete=ahead.end >= end)
                if first is not None or ahead.end >= end or ahead.undecided > start + room:
                    break
                ahead = self._ahead[partition] = self._extended(partition, ahead, min(end, ahead.end + step))
            if first is None:
                first = end if ahead.end >= end else ahead.undecided
            found[partition] = min(first, end)
            room -= found[partition] - start
        return found

    def _extended(self, partition: int, ahead: _ReadAhead, end: int) -> _ReadAhead:
        parts = self._topic.parts((self._topic.range(partition, ahead.end, end),))
        blocks = [(ahead.offsets, ahead.times), *(self.timed(block) for part in parts for block in part.records())]
        return _ReadAhead(ahead.start, end, *(np.concatenate(column) for column in zip(*blocks, strict=True)))

    def timed(self, block: Records) -> tuple[_Ints, _Ints]:
        """The offsets and times of the block's records that have a time."""
        try:
            (rows,) = self._decode([block])
        except RollforwardError:
            # No record is to blame, as when the Schema Registry is down. A batch cut without these times makes records late.
            raise
        except Exception as error:
            # The batch fails the same way, and its search for poison records must get the chance to find the cause.
            log.warning("cannot read event times ahead", partition=block.partition, error=type(error).__name__)
            return _nothing(), _nothing()
        has_time = rows.column("__error").is_null()
        return block.offsets.filter(has_time).to_numpy(), rows.column("ROWTIME").filter(has_time).to_numpy()
