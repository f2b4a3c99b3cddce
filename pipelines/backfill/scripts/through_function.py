"""The backfill of a query through its own function. Nothing is compared with the sink, or deleted from it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import nullcontext

import pyarrow as pa

from pipelines.backfill.live import LiveQuery, Offsets, Request, SentCounts, Steps
from pipelines.backfill.results import Counted
from pipelines.backfill.scripts.analysis import Analysis, ScriptQuery
from pipelines.backfill.scripts.function import BatchFunction
from pipelines.backfill.scripts.recompute import FailingRows, Recomputation
from pipelines.backfill.scripts.resend import Resend
from pipelines.backfill.scripts.source_times import SourceTimes
from pipelines.backfill.scripts.spool import GroupSpool
from pipelines.backfill.scripts.state import OpenState
from pipelines.backfill.scripts.surroundings import Surroundings
from pipelines.backfill.scripts.time_column import NEVER
from pipelines.config.names import dead_letter_topic
from statestore.errors import InvalidInput
from statestore.rocks.database import Database


class FunctionBackfill:
    """One such backfill. A dry run only counts the rows."""

    def __init__(
        self,
        query: ScriptQuery,
        around: Surroundings,
        request: Request,
        live: LiveQuery,
        found: Analysis,
        times: SourceTimes,
        database: Database,
    ) -> None:
        self._query, self._around, self._request, self._live = query, around, request, live
        self._found, self._times, self._database = found, times, database
        self._seconds = range(request.from_ms // 1000, request.to_ms // 1000)
        assert query.planned.writer.function is not None
        self._function = BatchFunction(query.planned.writer.function, query.planned.record, query.frame, around.fence)

    def run(self) -> Steps:
        """Send the rows. Raises `InvalidInput`, or `Unavailable` if the function fails."""
        groups = self._found.groups
        counts = yield from (self._in_source_order() if groups is None else self._groups(groups))
        return SentCounts(self._live.stages[0].tasks, **{"slices": 0, **counts})

    def _groups(self, keys: Sequence[int]) -> Counted:
        """Correct the open state first. Any group that a live batch updates after that is right without being sent."""
        live, found = self._live, self._found
        assert found.trace is not None
        spool = GroupSpool(self._database, keys, found.time, self._seconds, live.session())
        scratch = self._recomputation((yield from self._starts(self._seconds)), spool.add)
        yield from scratch.shadow.begin()
        counts = Counter[str]()
        counts["state"] = yield from OpenState(live, scratch, found.time, self._seconds).reconcile(found.trace.states)
        # The query is on the engine, so it stands still from a slice's catching up to the next `yield`.
        for rows in filter(len, spool.slices(live.page, scratch.shadow.catch_up)):
            if not self._request.dry_run:
                self._function.send(rows)
            counts.update(sent=len(rows), slices=1)
            yield None
        counts["records"] = scratch.shadow.records
        return counts

    def _in_source_order(self) -> Counted:
        around = self._around
        starts = yield from self._starts(self._seconds)
        if self._request.dry_run:
            counting = Resend(self._live, lambda _rows: None, nullcontext, lambda _rows: False)
            return (yield from counting.run(self._recomputation(starts, counting.add).run, starts))
        if around.unfinished_ms is not None:
            starts = self._starts_of_repair(min(around.unfinished_ms // 1000, self._seconds.start))
        resend = Resend(self._live, self._function.send, around.held, around.on_sending)
        counts = yield from resend.run(self._recomputation(starts, resend.add).run, starts)
        around.forget_unfinished()
        return counts

    def _starts(self, seconds: range) -> Generator[None, None, Offsets]:
        # The first call rejects a topic that lacks records, before they are read.
        self._times.starts(seconds)
        yield from self._times.extend_index()
        return self._times.starts(seconds)

    def _starts_of_repair(self, from_s: int) -> Offsets:
        try:
            return self._times.starts(range(from_s, NEVER))
        except InvalidInput:
            self._around.forget_unfinished()
            raise InvalidInput(
                "a failed backfill may have left older rows in the sink, and the records that would repair them are gone",
                hint="check the sink; the next backfill takes only its own range",
            ) from None

    def _recomputation(self, starts: Offsets, output: Callable[[pa.RecordBatch], None]) -> Recomputation:
        programs = [program for _, program in self._query.with_rows().stages]
        failing = FailingRows(self._live, programs, dead_letter_topic(self._query.pipeline), self._around.masked)
        return Recomputation(self._live, programs, starts, self._database, failing, output)
