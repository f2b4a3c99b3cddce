"""Keeps the stored summaries of a driver's tables up to date, in a thread that no batch waits for.

A table is read only after its query has started, written or ended. So an idle query causes no requests to its storage.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
from sqlalchemy import Engine

from pipelines.metastore.standing_warnings import Deployment
from pipelines.metastore.table_summaries import read_summaries, record_summaries
from pipelines.tables.summary import Summaries
from statestore.runtime.clock import Deadline

log = structlog.get_logger()
# Gives the summaries of a query's tables, given the earlier ones.
ReadSummaries = Callable[[Summaries], Summaries]
# The least pause between two reads. A start gets it too, so that its first batch does not share the cores.
_PAUSE_MIN_S = 5.0
# A pause is this many times as long as the read before it, which bounds the cost of a large table. Its limit keeps a figure
# within a minute of its commit, also after a first read on a cold JVM.
_PAUSE_PER_READ, _PAUSE_MAX_S = 20, 30.0
_LAST_READ_S = 10.0


@dataclass
class _Followed:
    """One run of a query. Its next read is due at the monotonic time `not_before`, if it `has_changed`."""

    read: ReadSummaries
    not_before: float
    has_changed: bool = True
    is_urgent: bool = False
    is_ending: bool = False
    ended: threading.Event = field(default_factory=threading.Event)

    @property
    def due_at(self) -> float:
        return 0.0 if self.is_urgent else self.not_before


class TableWatch:
    """Reads each query's tables at most once in `every_s`, and at once after a backfill and at the query's end."""

    def __init__(self, engine: Engine, pipeline: Deployment, every_s: float) -> None:
        self._engine, self._pipeline, self._every_s = engine, pipeline, max(every_s, _PAUSE_MIN_S)
        self._followed: dict[str, _Followed] = {}
        self._lock = threading.Condition()
        self._is_running = False

    def follow(self, query: str, read: ReadSummaries) -> None:
        """Follow a query that is starting, in place of its earlier run."""
        with self._lock:
            self._followed[query] = _Followed(read, time.monotonic() + _PAUSE_MIN_S)
            self._lock.notify()
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, daemon=True, name="tables").start()

    def changed(self, query: str, *, is_urgent: bool = False) -> None:
        """Note that the query may have written. This never blocks for long."""
        with self._lock:
            if (followed := self._followed.get(query)) is not None:
                followed.has_changed = True
                followed.is_urgent |= is_urgent
                self._lock.notify()

    def finish(self, query: str | None = None) -> None:
        """Wait briefly for a last read of this query's tables, or of all. A script may stop Spark right afterwards."""
        with self._lock:
            ending = [each for name, each in self._followed.items() if query in (None, name)]
            for each in ending:
                each.has_changed = each.is_urgent = each.is_ending = True
            self._lock.notify()
        deadline = Deadline(_LAST_READ_S)
        for each in ending:
            each.ended.wait(deadline.left_s)

    def _run(self) -> None:
        while (due := self._await_due()) is not None:
            query, followed, is_last = due
            started = time.monotonic()
            is_stored = self._store(query, followed.read)
            now = time.monotonic()
            with self._lock:
                followed.not_before = now + max(self._every_s, min(_PAUSE_PER_READ * (now - started), _PAUSE_MAX_S))
                followed.has_changed |= not is_stored
                if is_last:
                    followed.ended.set()
                    if self._followed.get(query) is followed:
                        del self._followed[query]

    def _await_due(self) -> tuple[str, _Followed, bool] | None:
        """The next query to read, and whether that is its last read. None once no query is left."""
        with self._lock:
            while self._followed:
                waiting = [(each.due_at, name) for name, each in self._followed.items() if each.has_changed]
                if not waiting:
                    self._lock.wait()
                    continue
                due_at, query = min(waiting)
                if (wait_s := due_at - time.monotonic()) > 0:
                    self._lock.wait(wait_s)
                    continue
                followed = self._followed[query]
                followed.has_changed = followed.is_urgent = False
                return query, followed, followed.is_ending
            self._is_running = False
            return None

    def _store(self, query: str, read: ReadSummaries) -> bool:
        try:
            before = read_summaries(self._engine, self._pipeline).get(query, {})
            if (now := read(before)) != before:
                record_summaries(self._engine, self._pipeline, query, now)
        except Exception as error:
            # No error may end the thread. The message may hold a secret.
            log.warning("cannot update the summaries of tables", query=query, kind=type(error).__name__)
            return False
        return True
