"""A pipeline's backfill schedule: when to recompute, how far back, and which queries.

The schedule is the `backfill` field of the pipeline's `desired` definition in the command log:

    {"cron": "0 2 * * *", "timezone": "Europe/Berlin", "lookback_hours": 72, "queries": ["hourly"]}

It is not part of the plan, so changing it affects neither the state nor a running driver.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from typing import Any
from zoneinfo import available_timezones

from pipelines.metastore.cron import normalized_cron
from pipelines.plan import Query
from pipelines.plan.periods import HOUR_MS, backfill_queries, require_time_group
from statestore.errors import InvalidInput

FIELD = "backfill"
LOOKBACK_DAYS_MAX = 366
_LOOKBACK = re.compile(r"\s*(?P<count>\d{1,6})\s*(?P<unit>h|hours?|d|days?|w|weeks?)\s*", re.IGNORECASE | re.ASCII)
_HOURS = {"h": 1, "d": 24, "w": 7 * 24}


@dataclass(frozen=True)
class BackfillSchedule:
    """A validated schedule; build one with `parse_schedule`. Empty `queries` means all that are grouped by time."""

    cron: str
    timezone: str
    lookback_hours: int
    queries: tuple[str, ...] = ()

    @property
    def lookback(self) -> str:
        """The look-back as users write it: `3d` or `6h`."""
        days, hours = divmod(self.lookback_hours, 24)
        return f"{self.lookback_hours}h" if hours else f"{days}d"

    def describe(self) -> str:
        """Describe the backfill schedule in one line for users: its cron, time zone, look-back and tables."""
        tables = ", ".join(self.queries) or "every table grouped by time"
        return f"at '{self.cron}' ({self.timezone}), recompute the last {self.lookback} of {tables}"

    def to_json(self) -> dict[str, Any]:
        """The backfill schedule in the form that users give it, for HTTP and `--json`. The look-back is a string."""
        return {"cron": self.cron, "timezone": self.timezone, "lookback": self.lookback, "queries": list(self.queries)}

    def stored(self) -> dict[str, Any]:
        """The backfill schedule as the command log stores it, with the look-back in hours."""
        return {**asdict(self), "queries": list(self.queries)}

    def select(self, queries: Sequence[Query]) -> list[Query]:
        """The pipeline's queries that this schedule recomputes. Raises `InvalidInput` for an unsuitable one."""
        return backfill_queries(queries, self.queries)

    def period(self, query: Query, at_ms: int) -> tuple[int, int]:
        """The range to recompute for a tick at `at_ms`: the look-back, widened to whole UTC hours or days.

        Days are used if the look-back is a number of days or the query is grouped by day.
        """
        unit_ms = require_time_group(query).unit_ms if self.lookback_hours % 24 else 24 * HOUR_MS
        from_ms = at_ms - self.lookback_hours * HOUR_MS
        return from_ms // unit_ms * unit_ms, -(-at_ms // unit_ms) * unit_ms

    def warnings(self, queries: Sequence[Query]) -> list[str]:
        """A warning for each scheduled query that keeps its windows for less time than the backfill looks back."""
        return [
            f"{query.name} keeps its windows for {query.window.retention_ms / HOUR_MS:g} h, which is less than the "
            f"look-back of {self.lookback}. Older windows cannot be corrected; RETENTION in the WINDOW clause sets this."
            for query in self.select(queries)
            if query.window is not None and query.window.retention_ms < self.lookback_hours * HOUR_MS
        ]


def parse_schedule(cron: str, lookback: str, timezone: str = "UTC", queries: Iterable[str] = ()) -> BackfillSchedule:
    """A schedule from user input. Raises `InvalidInput`. Query names are checked when the schedule is stored."""
    if timezone not in _timezones():
        raise InvalidInput("unknown time zone", timezone=timezone[:80], hint="use an IANA name such as Europe/Berlin")
    names = tuple(sorted({name.lower() for name in queries}))
    return BackfillSchedule(normalized_cron(cron), timezone, _hours(lookback), names)


def schedule_of(desired: Mapping[str, Any] | None) -> BackfillSchedule | None:
    """The backfill schedule stored with a pipeline's desired state, if any. Raises `InvalidInput` if it is invalid."""
    stored = (desired or {}).get(FIELD)
    if stored is None:
        return None
    try:
        return parse_schedule(stored["cron"], f"{stored['lookback_hours']}h", stored["timezone"], stored["queries"])
    except (KeyError, TypeError, AttributeError) as error:
        hint = "set it again with `rollforward schedule`"
        raise InvalidInput("stored backfill schedule is damaged", error=repr(error), hint=hint) from error


def with_schedule(desired: Mapping[str, Any], schedule: BackfillSchedule | None) -> dict[str, Any]:
    """A pipeline's stored desired state with this backfill schedule, or with none."""
    rest = {name: value for name, value in desired.items() if name != FIELD}
    return rest if schedule is None else {**rest, FIELD: schedule.stored()}


def _hours(lookback: str) -> int:
    found = _LOOKBACK.fullmatch(lookback)
    hours = 0 if found is None else int(found["count"]) * _HOURS[found["unit"][0].lower()]
    if not 1 <= hours <= LOOKBACK_DAYS_MAX * 24:
        hint = f"give whole hours, days or weeks from 1h to {LOOKBACK_DAYS_MAX}d, such as 6h or 3d"
        raise InvalidInput("invalid look-back", lookback=lookback[:80], hint=hint)
    return hours


@cache
def _timezones() -> frozenset[str]:
    # Some systems list these two files among the zones. They would mean something else on each machine.
    return frozenset(available_timezones() - {"localtime", "Factory"})
