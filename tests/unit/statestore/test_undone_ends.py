"""The stored ends of a replay's triggers."""

import pytest

from statestore.log.batch_log import UNDONE_ENDS, undone_ends_record
from statestore.log.undone_ends import from_fields, in_order, to_fields


def test_ends_of_several_histories_only_lead_forward():
    ends = [{0: 9, 1: 1}, {0: 2}, {0: 6}, {0: 7, 1: 4, 2: 50}, {0: 9, 1: 1}]
    assert [{0: 5, 1: 0}, {0: 6, 1: 0}, {0: 9, 1: 1}, {0: 9, 1: 4}] == in_order({0: 5, 1: 0}, ends)


@pytest.mark.parametrize(("partitions", "step"), [(64, 1), (256, 8)])
def test_a_week_of_ends_fits_into_one_record(partitions, step):
    week = [dict.fromkeys(range(partitions), 10**12 + 600_000 * point) for point in range(7 * 144 + 1)]
    assert len(undone_ends_record(week)[UNDONE_ENDS]) < 600_000
    assert week[::step] == from_fields(**to_fields(week))
