"""Sends all rows of a query without state to its function again, one cut (`backfill/merge.py`) in each call.

The function may keep the last row of each key, so the range's rows displace newer ones. They are therefore followed by all
later records of every partition, up to the live query's position. The live query stands still for the last of them.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator

import pyarrow as pa

from pipelines.backfill.live import LiveQuery, Offsets
from pipelines.backfill.merge import BEFORE_MS, cuts
from pipelines.backfill.results import Counted
from pipelines.backfill.scripts.cut_rows import Computed, CutRows
from pipelines.backfill.scripts.function import ChangingTarget
from pipelines.backfill.scripts.source_times import starts_at
from pipelines.backfill.scripts.surroundings import Surroundings
from statestore.errors import InvalidInput


class Resend:
    """One such backfill. `send` calls the function."""

    def __init__(self, live: LiveQuery, around: Surroundings, rows: CutRows, send: Callable[[pa.Table], None]) -> None:
        self._live, self._around, self._rows, self._send = live, around, rows, send
        self._counts = Counter[str]()
        self._rejected: ChangingTarget | None = None

    def run(self, from_ms: int) -> Counted:
        """Send the rows of all records from this merge time on."""
        live, before = self._live, math.inf
        starts = starts_at(live, from_ms)
        yield from self._require_whole_ties(starts, from_ms)
        # Live batches go on between the calls for as long as the rest gets smaller.
        while live.page < (left := offsets_between(starts, ends := dict(live.positions()))) < before:
            for computed in self._computed(starts, ends, from_ms):
                has_progressed = False
                if computed is not None:
                    with self._around.held():
                        has_progressed = self._call(computed.rows)
                yield {} if has_progressed else None
            # These calls may have displaced any row that the live query has written meanwhile, whatever its time.
            starts, before, from_ms = ends, left, BEFORE_MS
        with self._around.held():
            for computed in filter(None, self._computed(starts, live.positions(), from_ms)):
                self._call(computed.rows)
        if self._rejected is not None:
            raise self._rejected
        return self._counts

    def _require_whole_ties(self, starts: Offsets, from_ms: int) -> Iterator[None]:
        """Only the function can order rows of one time from several partitions, so it must get them together."""
        live = self._live
        ends = dict(live.positions())
        for cut in cuts(live.topics, starts, ends, live.page, from_ms) if len(ends) > 1 else ():
            if cut.splits_tie:
                raise InvalidInput(
                    "several partitions have more records of one timestamp than fit in a call of the foreachBatch function",
                    timestamp_ms=int(cut.merge_times[0][0]),
                    hint=f"declare the upsert's key with `deploy --idempotent {live.stages[0].query}=KEY`",
                )
            yield

    def _computed(self, starts: Offsets, ends: Offsets, from_ms: int) -> Iterator[Computed | None]:
        for cut in cuts(self._live.topics, starts, ends, self._live.page, from_ms):
            self._counts["records"] += cut.records
            yield self._rows.compute(cut)

    def _call(self, rows: pa.RecordBatch) -> bool:
        has_progressed = self._around.on_sending(self._counts["sent"])
        try:
            self._send(pa.Table.from_batches([rows]))
        except ChangingTarget as error:
            # The function may have upserted older rows before that write, and no later backfill could repair them.
            self._rejected = error
        self._counts.update(sent=len(rows), slices=1)
        return has_progressed


def offsets_between(starts: Offsets, ends: Offsets) -> int:
    """The number of offsets in all slots. One that is not in `starts` begins at 0."""
    return sum(end - starts.get(slot, 0) for slot, end in ends.items())
