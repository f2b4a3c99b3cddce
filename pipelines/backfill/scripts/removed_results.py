"""Keeps a backfill from deleting the results of topics that the query no longer reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from pipelines.backfill.scripts.analysis import Analysis, ScriptQuery
from pipelines.plan.backfills import KEYS
from pipelines.plan.periods import HOUR_MS
from statestore.errors import InvalidInput

# The old driver finishes its trigger after the removal, and a range may be widened when the clocks change.
_MARGIN_MS = 2 * HOUR_MS


@dataclass(frozen=True)
class RemovedResults:
    """The results that removed `topics` have contributed to. All are before `until_ms`; None if any result may be one."""

    topics: Sequence[str] = ()
    until_ms: int | None = 0
    hint: str = ""

    @classmethod
    def of(cls, query: ScriptQuery, found: Analysis) -> RemovedResults:
        """Those of this query, by the time column that the backfill uses."""
        entries = query.script.removed_topics.get(query.name, ())
        if not entries:
            return cls()
        topics = sorted({topic for topic, _, _ in entries})
        into = "" if found.plan.method == KEYS else "; or write to a new destination with --into"
        has_all_groups = found.time is None and found.groups is not None
        if found.trace is None or found.trace.lead_ms is None or has_all_groups:
            anew = f"to go on without those results, deploy with `--replace --start-fresh {query.name}` and a new sink"
            return cls(topics, None, anew + into)
        until_ms = max(at_ms for _, _, at_ms in entries) + found.trace.lead_ms + _MARGIN_MS
        until_ms += -until_ms % max(HOUR_MS, found.plan.unit_ms)
        start = datetime.fromtimestamp(until_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M")
        return cls(topics, until_ms, f"start the backfill at {start} or later{into}")

    def require_none_from(self, time_s: int) -> None:
        """Raise `InvalidInput` if a result of this time or a later one may be among them."""
        if self.topics and (self.until_ms is None or time_s * 1000 < self.until_ms):
            raise InvalidInput(
                "the range may have results of a topic that the query no longer reads, and a backfill would delete them",
                topic=", ".join(self.topics),
                hint=self.hint,
            )
