"""A planned batch that drivers end of, made shorter.

A batch has fixed offsets so that it can run again. One that takes more memory than there is, by the states of its keys or by
its results, would so end every driver, whatever the settings say by then. What a driver has died of nobody can tell: so each
from the third on takes a part of what the one before it had, and leaves the rest to the next batches.

Only while no task has committed the batch, or ever can: one that has would count the rest twice. That is known right after
a driver has opened all tasks, which fences whoever had them.
"""

from __future__ import annotations

from dataclasses import replace

from pipelines.driver.poison_records import Cut
from pipelines.sources.batch_sizer import shares
from statestore.log.batch_log import Planned, Range, count_offsets

# Six times from the largest batch to the least, and a pipeline is given up after ten starts.
_PARTS = 8
# Of a megabyte each, all that a changelog takes by default, so many fit into the JVM's default memory.
_STATES_THAT_FIT = 100
# A batch that is too large for the transaction timeout is cut to this share of the limit.
_TARGET_LOAD = 0.7


def is_suspect(planned: Planned, rows: int = 1) -> bool:
    """Whether two drivers have ended of the batch, and its size may be why. A record changes up to `rows` states."""
    return planned.restarts > 0 and count_offsets(planned.ranges) * rows > _STATES_THAT_FIT


def shortened(planned: Planned, cut: Cut | None = None, most: int = 0) -> Planned:
    """The batch over its first `most` offsets, by default an eighth: as `cut` has them, or else of each partition."""
    most = most or max(1, count_offsets(planned.ranges) // _PARTS)
    ranges = (cut or _in_proportion)(planned.ranges, most)
    ends = {r.slot: r.end for r in ranges}
    return replace(planned, ranges=ranges, refused=tuple(r for r in planned.refused if r.offset < ends[r.slot]))


def offsets_that_fit(planned: Planned, load: float) -> int:
    """How many offsets can be committed in time, if the batch's longest transaction has this load."""
    return max(1, int(count_offsets(planned.ranges) * _TARGET_LOAD / load))


def _in_proportion(ranges: tuple[Range, ...], most: int) -> tuple[Range, ...]:
    taken = shares({r.slot: r.offsets for r in ranges}, most)
    return tuple(replace(r, end=r.start + taken[r.slot]) for r in ranges)
