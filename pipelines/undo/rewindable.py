"""What a rewind asks of a query, whether it runs on the engine or on Spark."""

from dataclasses import dataclass
from typing import Protocol

from pipelines.plan.replay import ReplayVerdict
from statestore.errors import RollforwardError
from statestore.snapshots.points import RestorePoint


@dataclass(frozen=True)
class RewindCheck:
    """What a rewind would do.

    backfills: the time ranges, in ms, whose backfills have to run again afterwards.
    notes: why this query's input can differ from that of the first pass.
    """

    offsets_again: int
    backfills: tuple[tuple[int, int], ...] = ()
    notes: tuple[str, ...] = ()


class Rewindable(Protocol):
    """The checks of one query, apart from its sink. It keeps what it has read, so a later check needs a new one."""

    def refusal(self, point: RestorePoint) -> RollforwardError | None:
        """Why `check` would reject the point, as far as that shows without Spark, stores or source records."""
        ...

    def check(self, point: RestorePoint) -> RewindCheck:
        """Say what a rewind to the point would do, or raise the reason against it. The query may be running."""
        ...

    def require_input(self, point: RestorePoint) -> None:
        """Raise the reason if input after the point is gone. The query may already be back there, wholly or in part."""
        ...

    def differences(self, point: RestorePoint, verdict: ReplayVerdict) -> list[str]:
        """Why the replay from this point could lose rows, besides the reasons that the `verdict` has for every point."""
        ...
