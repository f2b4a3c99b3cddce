"""Sends the rows of a query without state to its function again, in source order.

The function may keep the last row of each key, so the range's rows displace newer ones. They are therefore followed by all
later records, up to the live query's position. The live query stands still for the last of them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

import pyarrow as pa

from pipelines.backfill.live import LiveQuery, Offsets
from pipelines.backfill.results import Counted
from pipelines.backfill.scratch import ScratchRun
from pipelines.backfill.scripts.spool import rows_of


class Resend:
    """One such backfill. `add` takes the output of its scratch run.

    send: calls the function.
    held: keeps the live query between two batches.
    on_sending: gets the number of rows that were sent before a call, and returns whether no earlier attempt got so far.
    """

    def __init__(
        self,
        live: LiveQuery,
        send: Callable[[pa.Table], None],
        held: Callable[[], AbstractContextManager[object]],
        on_sending: Callable[[int], bool],
    ) -> None:
        self._live, self._send, self._held, self._on_sending = live, send, held, on_sending
        self._computed: list[pa.RecordBatch] = []
        self._counts = Counter[str]()

    def add(self, records: pa.RecordBatch) -> None:
        """Take the records that the scratch run writes to its internal topic."""
        self._computed.append(rows_of(records))

    def run(self, scratch: ScratchRun, starts: Offsets) -> Counted:
        """Send the rows of all records from these offsets on."""
        live, before = self._live, math.inf
        # Live batches go on between the calls for as long as the rest gets smaller.
        while live.page < (left := _offsets_between(starts, ends := dict(live.positions()))) < before:
            for rows in self._slices(scratch, starts, ends):
                has_progressed = False
                if rows is not None:
                    with self._held():
                        has_progressed = self._call(rows)
                yield {} if has_progressed else None
            starts, before = ends, left
        with self._held():
            for rows in self._slices(scratch, starts, live.positions()):
                if rows is not None:
                    self._call(rows)
        return self._counts

    def _slices(self, scratch: ScratchRun, starts: Offsets, ends: Offsets) -> Iterator[pa.Table | None]:
        """Yield None for a chunk of records that gives no rows."""
        for parts in self._live.topics.chunks({slot: starts.get(slot, 0) for slot in ends}, ends):
            self._computed.clear()
            scratch.feed(parts)
            self._counts["records"] += sum(part.size for part in parts)
            if not self._computed:
                yield None
                continue
            rows = pa.Table.from_batches(self._computed)
            yield from (rows.slice(start, self._live.page) for start in range(0, len(rows), self._live.page))

    def _call(self, rows: pa.Table) -> bool:
        has_progressed = self._on_sending(self._counts["sent"])
        self._send(rows)
        self._counts.update(sent=len(rows), slices=1)
        return has_progressed


def _offsets_between(starts: Offsets, ends: Offsets) -> int:
    return sum(end - starts.get(slot, 0) for slot, end in ends.items())
