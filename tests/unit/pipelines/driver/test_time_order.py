"""A result partition is sorted by time, and on request keeps the order of each key."""

from types import SimpleNamespace

import pyarrow as pa
import pytest

from pipelines.formats.records import GivenRecords
from pipelines.sources.time_order import SortedPart, TimeOrder


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ([b"a", b"a", b"b", b"b"], [2, 3, 0, 1]),
        ([b"", None, b"", None], [3, 1, 0, 2]),
        ([None, None, None, None], [3, 2, 1, 0]),
    ],
)
def test_only_records_with_a_key_keep_their_order(keys, expected):
    keys = pa.array(keys, pa.binary())
    block = GivenRecords(0, keys, keys, pa.array(range(4)), pa.array([40, 30, 20, 10]), None)
    part = SortedPart(SimpleNamespace(records=lambda: [block]), TimeOrder.WITHIN_KEYS)
    assert expected == [offset for each in part.records() for offset in each.offsets.to_pylist()]
