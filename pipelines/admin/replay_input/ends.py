"""Chooses the source offsets at which a script's triggers end while it reads its input again after a rewind.

They are those of the undone restore points. A point that lacks one of the deployed query's topics cannot be used: that
topic would wait while the others advance the watermark, and all its rows would then be late. Later points may still be
catching up on it. So from the first such point on, the replay is one backlog. The same holds if a replacement adds a
topic during the replay.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains, log_of
from pipelines.metastore.pipeline_body import PipelineBody, all_entries
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.replacement import CHANGED, QueryChange
from pipelines.plan.stage import Stage, is_expiry_of_duplicates
from pipelines.sources.trigger_limits import TriggerLimits
from statestore.errors import InvalidInput
from statestore.log.batch_log import Planned, Range, inputs_in
from statestore.log.undone_ends import Ends, in_order, is_ahead
from statestore.snapshots.points import PointStore, RestorePoint


@dataclass(frozen=True)
class ReplayEnds:
    """The `ends` to store. `merged` is the number of triggers that become one, because the topics `unread` lack offsets."""

    ends: Sequence[Ends] = ()
    merged: int = 0
    unread: tuple[str, ...] = ()

    @property
    def notes(self) -> list[str]:
        """What the rewind's plan says of it."""
        if self.merged < 2:
            return []
        return [f"the query has run without {', '.join(self.unread)}, so the input from then on is one backlog"]

    def require_unmerged(self, query: str) -> None:
        """For a query that `expires_duplicates`: raise `InvalidInput` if triggers are merged."""
        if self.merged > 1:
            raise InvalidInput(
                "the query has run without one of its topics since this point, so the replay would be one backlog, "
                "in which dropDuplicatesWithinWatermark drops every id that recurs",
                query=query,
                topic=", ".join(self.unread),
                hint="choose a time after that topic was added, or correct the rows with `rollforward backfill`",
            )


def expires_duplicates(stages: Sequence[Stage]) -> bool:
    """Whether the query has `dropDuplicatesWithinWatermark`, whose rows depend on where its triggers end."""
    return any(is_expiry_of_duplicates(store.name) for stage in stages for store in stage.stores)


def require_replays_unmerged(
    row: PipelineDefinition, body: PipelineBody, changes: Sequence[QueryChange], settings: Settings
) -> None:
    """Raise `InvalidInput` if a replacement adds a topic to a query that `expires_duplicates`, during its replay.

    A query that was removed during its replay continues that replay when it comes back.
    """
    chains = deployed_chains(replace(row, queries=all_entries(body)))
    for change in changes:
        if change.change != CHANGED or change.query not in chains or not expires_duplicates(change.stages):
            continue
        first, read = chains[change.query][0], change.stages[0].read_inputs
        if read.keys() <= first.stage.read_inputs.keys():
            continue
        log = log_of(first, settings)
        if (planned := log.planned(uncommitted=True)) is None:
            continue
        positions = {each.slot: each.end for each in planned.ranges}
        left = [each for each in log.undone_ends(planned) if is_ahead(each, positions)]
        if len(left) > 1 and (unread := read.keys() - inputs_in(left[0])):
            raise InvalidInput(
                "the query is still replaying after a rewind; with an added topic the rest would be one backlog, "
                "in which dropDuplicatesWithinWatermark drops every id that recurs",
                query=change.query,
                topic=", ".join(sorted(read[number].topic for number in unread)),
                hint="let the query catch up and deploy again; then correct its rows with `rollforward backfill`",
            )


def is_cut_unevenly(first: Stage, ends: Sequence[Ends]) -> bool:
    """Whether a rate limit would split the input of several partitions between two of these offsets.

    It gives each partition a share by its number of records. Their event times are not known here, so any such split
    may take one partition far ahead of another.
    """
    limits = TriggerLimits(first)
    for start, end in pairwise(ends):
        partitions = sum(end[slot] > at for slot, at in start.items())
        if partitions > 1 and limits.ends(start, end, waits=False) != end:
            return True
    return False


def undone_points(points: PointStore, batch: int, now: Planned) -> list[RestorePoint]:
    """The points that a rewind to `batch` undoes, oldest first. Those that earlier rewinds have undone count too.

    A replay covers days between two points of its own, so those would not be enough for a second rewind.
    """
    floor = now.floor_without_backfills
    entries = [each for each in points.entries() if each.batch >= floor and (each.is_undone or each.batch > batch)]
    return points.read_all(entries)


def replay_ends(first: Stage, ranges: Sequence[Range], points: Sequence[RestorePoint]) -> ReplayEnds:
    """The trigger ends of a replay that begins after `ranges`, by the deployed query with this first stage."""
    read = first.read_inputs
    # Without the offsets of a removed topic, a driver can tell that it has come back during the replay.
    start = {r.slot: r.end for r in ranges if r.input in read}
    offsets = ({int(slot): at for slot, at in point.stages[0].offsets.items()} for point in points)
    later = [each for each in offsets if is_ahead(each, start)]
    usable = next((count for count, each in enumerate(later) if read.keys() - inputs_in(each)), len(later))
    ends = in_order(start, later[:usable])
    unread = {read[number].topic for each in later[usable:] for number in read.keys() - inputs_in(each)}
    merged = len(in_order(ends[-1], later[usable:])) - 1
    return ReplayEnds(ends if len(ends) > 1 else (), merged, tuple(sorted(unread)))
