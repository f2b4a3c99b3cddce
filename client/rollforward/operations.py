"""What the server says about operations and pipelines."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


@dataclass(frozen=True)
class Operation:
    """`state` is running, succeeded, failed or interrupted. `result` has the fields of the command's `--json`."""

    id: str
    pipeline: str
    kind: str
    state: str
    progress: str
    result: dict[str, Any]
    error: str

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Operation:
        error = fields["error"] or {}
        return cls(
            id=fields["id"],
            pipeline=fields["pipeline"],
            kind=fields["request"]["kind"],
            state=fields["state"],
            progress=fields["progress"],
            result=fields["result"] or {},
            error="; ".join(filter(None, (error.get("message"), error.get("hint")))),
        )

    @property
    def is_running(self) -> bool:
        return self.state == "running"

    @property
    def has_succeeded(self) -> bool:
        return self.state == "succeeded"


@dataclass(frozen=True)
class QueryReport:
    """A query's last committed batch. `commit` changes with every commit, also after a reset or a fresh start.

    The sink has all rows with event times before `complete_until`, except late ones. If that is None, `waits_for` says why.
    """

    query: str
    commit: str | None
    batch: int | None
    has_watermark: bool | None
    watermark: datetime | None
    complete_until: datetime | None
    waits_for: str
    lag_offsets: int | None
    lag_seconds: float | None

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> QueryReport:
        names = ("query", "commit", "batch", "has_watermark", "waits_for", "lag_offsets", "lag_seconds")
        watermark, complete_until = _time(fields["watermark_ms"]), _time(fields["complete_ms"])
        return cls(**{name: fields[name] for name in names}, watermark=watermark, complete_until=complete_until)


@dataclass(frozen=True)
class Report:
    """A pipeline's `health` is ok, warning, failing or stopped. With the read-only token, `cause` is empty."""

    pipeline: str
    state: str
    health: str
    headline: str
    cause: str
    revision: int
    queries: list[QueryReport]

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Report:
        queries = [QueryReport.from_json(each) for each in fields["queries"]]
        names = ("pipeline", "state", "health", "headline", "revision")
        return cls(**{name: fields[name] for name in names}, cause=fields.get("cause", ""), queries=queries)


def _time(time_ms: int | None) -> datetime | None:
    # One record with a wrong unit can take a watermark beyond the year 9999.
    last_ms = (datetime.max.replace(tzinfo=timezone.utc) - _EPOCH) // timedelta(milliseconds=1)
    return None if time_ms is None else _EPOCH + timedelta(milliseconds=min(time_ms, last_ms))
