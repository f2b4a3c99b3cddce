"""What is left of a batch that drivers end of."""

from __future__ import annotations

from dataclasses import replace

from pipelines.driver.shrink_batch import is_suspect, shortened
from statestore.log.batch_log import Planned, Range, Refused, count_offsets


def ranges(*ends: int) -> tuple[Range, ...]:
    return tuple(Range("s", "id", partition, 10, end) for partition, end in enumerate(ends))


def test_every_partition_stays_in_the_plan_and_no_record_behind_it_stays_refused() -> None:
    within, behind = Refused(0, 109, "poison"), Refused(0, 110, "poison")
    planned = Planned(7, "plan", ranges(810, 10, 1_610), refused=(within, behind), restarts=1)
    assert replace(planned, ranges=ranges(110, 10, 210), refused=(within,)) == shortened(planned)


def test_a_query_with_windows_says_where_its_batch_ends() -> None:
    planned = Planned(7, "plan", ranges(810, 810))
    assert ranges(210, 10) == shortened(planned, lambda _ranges, most: ranges(10 + most, 10)).ranges


def test_the_largest_batch_comes_to_the_least_before_its_pipeline_is_given_up() -> None:
    planned = Planned(7, "plan", ranges(4_000_010))
    assert not is_suspect(planned)
    planned, sizes = replace(planned, restarts=1), []
    while is_suspect(planned):
        planned = shortened(planned)
        sizes.append(count_offsets(planned.ranges))
    assert [500_000, 62_500, 7_812, 976, 122, 15] == sizes
    assert is_suspect(planned, rows=60)
