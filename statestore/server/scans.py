"""Many range scans of one committed version, with one RocksDB iterator for each space."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from statestore.rocks.cursor import Cursor
from statestore.server.staging import SCANNED

PIECE_BYTES = 4 * 1024 * 1024
# Only a call with this few ranges uses gaps. Expiry and timers scan a few ranges, from the same lower key in every batch.
_FEW_RANGES = 32
_GAPS_MAX = 256
# By space and lower key: no entry lies between the lower key and the value. None stands for the end of the space.
GapEnds = dict[tuple[str, bytes], bytes | None]


class Gaps:
    """Key ranges that are known to be empty.

    RocksDB steps over every deleted key until compaction removes it. A store that is used as a queue would otherwise pay
    in every batch for all that it has deleted before.
    """

    def __init__(self) -> None:
        self.ends: GapEnds = {}

    def add(self, found: GapEnds) -> None:
        """Remember what a scan of the committed version has found."""
        older = [gap for gap in self.ends.items() if gap[0] not in found]
        self.ends = dict([*older, *found.items()][-_GAPS_MAX:])

    def write(self, space: str, keys: list[bytes]) -> None:
        """Shorten the gaps that these keys, which are in ascending order, fall into."""
        for (its_space, lower), end in self.ends.items():
            at = bisect_left(keys, lower) if its_space == space else len(keys)
            if at < len(keys) and (end is None or keys[at] < end):
                self.ends[space, lower] = keys[at]


class RangeScan:
    """Iterates over batches of `SCANNED`: space by space, and in each the ranges in the order of their lower keys.

    `ranges` has the columns lower and upper; an upper key is excluded, and null leaves the end open. `limit` applies to
    each range in each space. `is_ordered` tells whether the result is already sorted by range and key, and so within the
    limit. Afterwards `gaps` holds the gaps that were found.
    """

    def __init__(self, cursors: Mapping[str, Cursor], ranges: pa.Table, limit: int | None, known: GapEnds) -> None:
        self._cursors, self._limit = cursors, sys.maxsize if limit is None else limit
        order = pc.sort_indices(ranges.column(0))
        self._numbers: list[int] = order.to_pylist()
        self._lowers, self._uppers = (column.take(order).to_pylist() for column in ranges.columns)
        self._known = dict(known) if len(ranges) <= _FEW_RANGES else None
        self.is_ordered = len(cursors) <= 1 and bool((np.diff(order.to_numpy().astype(np.int64)) > 0).all())
        self.gaps: GapEnds = {}

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        numbers: list[int] = []
        keys: list[bytes] = []
        values: list[bytes] = []
        room = PIECE_BYTES
        for space, cursor in self._cursors.items():
            for number, lower, upper in zip(self._numbers, self._lowers, self._uppers, strict=True):
                start, left = lower if self._known is None else self._first(space, cursor, lower), self._limit
                while start is not None:
                    room = cursor.read_into(keys, values, start, upper, left, room)
                    count = len(keys) - len(numbers)
                    numbers += [number] * count
                    if room > 0:
                        break
                    yield pa.record_batch([numbers, keys, values], schema=SCANNED)
                    start, left = keys[-1] + b"\0", left - count
                    numbers, keys, values, room = [], [], [], PIECE_BYTES
        if keys:
            yield pa.record_batch([numbers, keys, values], schema=SCANNED)

    def _first(self, space: str, cursor: Cursor, lower: bytes) -> bytes | None:
        assert self._known is not None
        start = self._known.get((space, lower), lower)
        first = self.gaps[space, lower] = None if start is None else cursor.first(start)
        return first

    def close(self) -> None:
        """Release the iterators."""
        for cursor in self._cursors.values():
            cursor.release()
