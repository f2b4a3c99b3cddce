"""The steps that multiply rows in Arrow, and the blocks that pass Spark by."""

import pyarrow as pa
import pytest

from pipelines.operators.base import BatchTime, Undecided
from pipelines.operators.expressions.evaluator import Evaluator
from pipelines.operators.lowered import POSITION, Expand, Explode, RowSteps, Run
from pipelines.plan.expressions import column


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


def test_splitting_off_the_rows_for_spark_keeps_no_memory():
    rows = pa.record_batch({"odd": [n % 100 == 0 for n in range(100_000)], "n": range(100_000)})
    result = pa.schema([rows.schema.field("n")])
    columns = [column("odd", "boolean"), column(POSITION.name, "int"), column("n", "bigint")]
    run = Run(Evaluator(columns, rows.schema.insert(0, POSITION)), result.insert(0, POSITION))
    steps = RowSteps(rows.schema, (run,), result)
    before = pa.total_allocated_bytes()
    assert [1_001] * 20 == [len(each) for each in steps.split([rows] * 20, BatchTime())]
    assert pa.total_allocated_bytes() - before < rows.nbytes
