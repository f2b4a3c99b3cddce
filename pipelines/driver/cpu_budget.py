"""Divides a CPU budget among the pipelines of one machine, by making their queries run fewer, larger batches.

A light batch costs about the same however few records it has. After one, its query pauses until the batch's CPU time
divided by the pipeline's share of the budget has passed. A pipeline's queries pay from one share. Each driver computes
that share itself from the others' claims (`driver/cpu_claims.py`), so the budget works without a supervisor.

CPU time is known only for the driver's whole process tree. What that uses between metered batches, as for an exempt query
or a backlog, is taken to go on during them, and is not charged.

A pause changes only when a batch starts, so no result depends on the claims being right.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import structlog

from pipelines.config.settings import Settings
from pipelines.driver.cpu_claims import RENEWAL_S, CpuClaims
from pipelines.host.cpu_time import CpuTime
from statestore.runtime.limits import Limits

log = structlog.get_logger()
# The longest time from the start of a batch to the end of its pause, even if the budget is then exceeded.
PAUSE_MAX_S = 5.0
# From about this size on, the records cost more than the batch itself, and a pause would save little.
BACKLOG_OFFSETS = 10_000
# A claim is the mean over this many renewals, which span several of the longest pauses.
_RENEWALS_AVERAGED = 6
# A pipeline may grow to this multiple of its claim before it takes CPU time that was given to others.
_HEADROOM = 2.0
# A shorter gap between batches is mostly the query's own polling, and CPU time advances in steps of 10 ms.
_GAP_MIN_S = 0.05
# How long the load that was measured in a gap is assumed to last.
_BACKGROUND_S = 60.0


def budget_cores(settings: Settings) -> float:
    """The budget of all pipelines together; 0 if it is off."""
    return Limits().cores() / 2 if settings.cpu_budget_cores is None else settings.cpu_budget_cores


def share_of(cores: float, others: Sequence[float]) -> float:
    """A pipeline's equal share of the budget `cores`, plus its part of what the `others` leave unused.

    It is unlimited if no other pipeline uses any.
    """
    if not any(others):
        return math.inf
    sharing = len(others) + 1
    for used in sorted(others):
        if _HEADROOM * used >= cores / sharing:
            break
        cores -= _HEADROOM * used
        sharing -= 1
    return cores / sharing


@dataclass
class MeteredBatch:
    """The caller of `CpuBudget.metered` sets `is_light` if a small batch has run and left no backlog."""

    is_light: bool = False


class CpuBudget:
    """One pipeline's part of a budget of `cores`. Thread-safe."""

    def __init__(
        self,
        cores: float,
        claims: CpuClaims,
        *,
        cpu_s: Callable[[], float] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._cores = cores
        self._claims = claims
        self._cpu_s = cpu_s or CpuTime().seconds
        self._clock = clock
        self._others: list[float] = []
        self._lock = threading.Lock()
        # The number of running batches, and the CPU time up to which batches have been accounted for.
        self._running = 0
        self._accounted_s = 0.0
        self._accounted_at: float | None = None
        # The cores that were busy in the latest gap between batches, and when that figure expires.
        self._background_cores = 0.0
        self._background_until = -math.inf
        # The CPU time of all light batches, and its value at the latest renewals.
        self._charged_s = 0.0
        self._history: deque[tuple[float, float]] = deque(maxlen=_RENEWALS_AVERAGED)
        # When the share will have paid for all batches so far, and when each query's pause ends.
        self._paid_at = -math.inf
        self._paused_until: dict[str, float] = {}
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_claim, daemon=True, name="cpu-budget")

    @property
    def is_shared(self) -> bool:
        """Whether another pipeline runs on this machine, even an idle one."""
        return bool(self._others)

    def start(self) -> None:
        """Keep the pipeline's claim and its share up to date, until `close`."""
        self._thread.start()

    def close(self) -> None:
        """Leave the pipeline's share to the others."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(RENEWAL_S)

    def _keep_claim(self) -> None:
        is_reported = False
        while not self._closed.is_set():
            try:
                self.renew()
            except OSError as error:
                self._others = []
                if not is_reported:
                    log.warning("cannot share the CPU budget; batches run at the usual interval", error=str(error))
                is_reported = True
            self._closed.wait(RENEWAL_S)
        with suppress(OSError):
            self._claims.withdraw()

    def renew(self) -> None:
        """Publish what the pipeline has used lately, and read what the others have."""
        now = self._clock()
        charged_s = self._charged_s
        self._history.append((now, charged_s))
        since, before_s = self._history[0]
        self._claims.renew((charged_s - before_s) / max(now - since, RENEWAL_S))
        self._others = self._claims.others()

    @contextmanager
    def metered(self, query: str) -> Iterator[MeteredBatch]:
        """Measure the batch that the query runs in the block. If it was light, the query's pause begins."""
        batch = MeteredBatch()
        started = self._clock()
        with self._lock:
            if not self._running:
                self._measure_background(started)
            self._running += 1
            self._paused_until.pop(query, None)
        try:
            yield batch
        finally:
            with self._lock:
                self._running -= 1
                # Of batches that overlap, the one that ends first pays for both so far.
                spent_s, elapsed_s = self._account()
                if batch.is_light:
                    self._charge(query, max(0.0, spent_s - self._background_cores * elapsed_s), started)

    def _account(self) -> tuple[float, float]:
        """The CPU time and the wall time since the previous call."""
        cpu_s, now = self._cpu_s(), self._clock()
        since = cpu_s - self._accounted_s, 0.0 if self._accounted_at is None else now - self._accounted_at
        self._accounted_s, self._accounted_at = cpu_s, now
        return since

    def _measure_background(self, now: float) -> None:
        spent_s, gap_s = self._account()
        if gap_s >= _GAP_MIN_S:
            self._background_cores, self._background_until = spent_s / gap_s, now + _BACKGROUND_S
        elif now > self._background_until:
            self._background_cores = 0.0

    def _charge(self, query: str, spent_s: float, started: float) -> None:
        self._charged_s += spent_s
        if math.isfinite(share := share_of(self._cores, self._others)):
            self._paid_at = min(max(self._paid_at, started) + spent_s / share, started + PAUSE_MAX_S)
            self._paused_until[query] = self._paid_at

    def pause_s(self, queries: Iterable[str], *, waiting: int, batch_limit: int) -> float:
        """How long the next batch of these queries must still wait. It is 0 if the `waiting` offsets are a backlog."""
        if waiting >= min(BACKLOG_OFFSETS, batch_limit):
            return 0.0
        until = max(self._paused_until.get(query, -math.inf) for query in queries)
        return max(0.0, until - self._clock())
