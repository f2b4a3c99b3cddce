"""The steps that multiply rows in Arrow."""

import pyarrow as pa
import pytest

from pipelines.operators.base import Undecided
from pipelines.operators.lowered import Expand, Explode


def test_an_outer_explode_of_a_slice_numbers_elements_and_keeps_empty_rows():
    lists = pa.array([[9], [1, None], None, [], [3]])[1:]
    found = Explode(outer=True, numbered=True)([pa.array("abcd"), lists])
    assert [each.to_pylist() for each in found] == [list("aabcd"), [0, 1, None, None, 0], [1, None, None, None, 3]]


def test_a_block_that_would_grow_too_large_is_left_to_spark():
    positions, wide = pa.array([0]), pa.array([b"x" * 2**21])
    with pytest.raises(Undecided):
        Explode(outer=False, numbered=False)([positions, wide, pa.array([[0] * 100])])
    with pytest.raises(Undecided):
        Expand(100)([positions, *[wide] * 100])
