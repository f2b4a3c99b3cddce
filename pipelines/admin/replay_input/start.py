"""When the replay after a rewind begins, and by when it must have begun."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

from pipelines.metastore.cron import next_tick_ms
from pipelines.metastore.registry import PipelineDefinition
from statestore.runtime.clock import now_ms

# The time that a started query gets to read its oldest input.
MARGIN_MS = 3_600_000
# A schedule starts nothing during a rewind, so a tick this soon is not counted on.
_REWIND_MS = 600_000


@dataclass(frozen=True)
class ReplayStart:
    """The replay's input has to last until `at_ms`, and then for the margin.

    is_scheduled: that is the schedule's next tick.
    is_certain: the rewind itself starts the pipeline. A schedule can be paused, and a stopped pipeline waits for a person.
    """

    at_ms: int
    is_scheduled: bool = False
    is_certain: bool = True

    @classmethod
    def of(cls, row: PipelineDefinition) -> ReplayStart:
        """That of a pipeline, as it is stored, which is rewound now."""
        is_certain = row.is_wanted or row.awaits_undo
        if is_certain or (schedule := row.start_schedule) is None:
            return cls(now_ms(), is_certain=is_certain)
        tick_ms = next_tick_ms(schedule["cron"], schedule["timezone"], now_ms() + _REWIND_MS)
        return cls(tick_ms, is_scheduled=True, is_certain=False)

    def explained(self, hint: str) -> str:
        """The hint of an error about input that does not last long enough."""
        if not self.is_scheduled:
            return hint
        return f"the replay waits for the pipeline's schedule, until {_text(self.at_ms)}; {hint}"

    def notes(self, deadlines: Iterable[int | None]) -> list[str]:
        """What the plan says, given the latest safe start for each source that has one."""
        if self.is_certain or not (known := [each for each in deadlines if each is not None]):
            return []
        schedule = f"; its schedule is due at {_text(self.at_ms)}" if self.is_scheduled else ""
        return [
            f"the pipeline must be started by {_text(min(known))}, "
            f"or the input of the removed rows may be deleted before it is read again{schedule}"
        ]


def _text(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M UTC")
