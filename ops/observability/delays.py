"""Says which query keeps input from reaching a table, and why. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, NamedTuple

from ops.observability.lag import QueryLag
from ops.terminal.output import duration


class QueryName(NamedTuple):
    """A query among those of all pipelines."""

    pipeline: str
    query: str

    def __str__(self) -> str:
        return f"{self.pipeline}.{self.query}"


class Reason(StrEnum):
    """Why a query has not read its input."""

    FAILING = "failing"
    REWINDING = "rewinding"
    STOPPED = "stopped"
    FINISHED = "finished"
    MISSED_TICK = "missed-tick"
    SLOW = "slow"
    # Nothing is wrong with it, but its unread input cannot be measured.
    UNKNOWN = "unknown"


_WORDS = {
    Reason.FAILING: "is failing",
    Reason.REWINDING: "is being rewound",
    Reason.STOPPED: "is stopped",
    Reason.FINISHED: "has finished, and has no schedule",
    Reason.MISSED_TICK: "has missed a tick of its schedule",
    Reason.SLOW: "is past its lag limits",
    Reason.UNKNOWN: "has an unknown lag",
}


@dataclass(frozen=True)
class Delay:
    """The query `at` which input waits. Without `is_certain`, it is not known whether any does.

    seconds: the age of the oldest input that has not arrived; None if unknown.
    error: that of a failing pipeline. It can quote records and code, so it is not for the read-only token.
    """

    at: QueryName
    reason: Reason
    is_certain: bool = True
    seconds: float | None = None
    error: str = ""

    @property
    def needs_attention(self) -> bool:
        """Whether the queries that it delays count as behind."""
        return self.reason is not Reason.UNKNOWN

    @property
    def lag_text(self) -> str:
        """As in `3 min, at silver.orders`."""
        age = duration(self.seconds) if self.seconds is not None else "behind" if self.is_certain else "unknown"
        return f"{age}, at {self.at}"

    @property
    def behind(self) -> str:
        """The same without a label, as in `3 min behind, at silver.orders`."""
        if self.seconds is not None:
            return f"{duration(self.seconds)} behind, at {self.at}"
        return self.lag_text if self.is_certain else f"lag {self.lag_text}"

    @property
    def public_text(self) -> str:
        """The cause as a sentence, without the error. It has no age, since Dagster stores an event when it changes."""
        return f"Input {'waits' if self.is_certain else 'may wait'} at {self.at}, which {_WORDS[self.reason]}."

    @property
    def text(self) -> str:
        """The cause, with the error and the next step."""
        cause = (
            f"{self.public_text.removesuffix('.')}: {self.error.removesuffix('.')}." if self.error else self.public_text
        )
        if self.reason in (Reason.STOPPED, Reason.FINISHED, Reason.MISSED_TICK):
            return f"{cause} Run `rollforward start {self.at.pipeline}`."
        return f"{cause} See `rollforward status {self.at.pipeline}`."

    def to_json(self) -> dict[str, Any]:
        """Without the error."""
        return {**self.at._asdict(), "reason": self.reason.value, "is_certain": self.is_certain, "lag_s": self.seconds}


def slowest(delays: Sequence[Delay]) -> Delay | None:
    """The one that matters most: a certain one before others, then that of the oldest input, then the last."""
    return max(
        reversed(delays), key=lambda each: (each.is_certain, each.needs_attention, each.seconds or 0), default=None
    )


def upstream_delay(
    upstream: Sequence[QueryName], own: Mapping[QueryName, Delay], lags: Mapping[QueryName, QueryLag]
) -> Delay | None:
    """The slowest of the queries `upstream` of one, given every query's `own` delay and its lag.

    Its age is that of the oldest input that waits at any of them.
    """
    delay = slowest([own[each] for each in upstream if each in own])
    if delay is None or delay.seconds is None:
        return delay
    return replace(delay, seconds=max(lags[each].seconds or 0.0 for each in upstream if each in lags))
