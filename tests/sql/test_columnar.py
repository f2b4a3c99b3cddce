"""Long expressions in the driver's own evaluator: it computes them, or leaves them to Spark."""

import pyarrow as pa
import pytest

from pipelines.operators.arrow_expressions import columnar
from pipelines.sql import parse_pipeline
from tests.sql.test_limits import listed, selecting


def compiled(expression):
    (query,) = parse_pipeline(selecting(expression), pipeline="p").queries
    return columnar(query.outputs[0].expression, {"A": pa.int32()})


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        (listed("a", 70, " + "), [700, -700, None]),
        ("a % " + listed("7", 60, " % "), [3, -3, None]),
        (listed("a = #", 300, " OR "), [True, False, False]),
    ],
    ids=["sum", "remainders", "ORs"],
)
def test_a_long_chain_is_computed(expression, expected):
    rows = pa.record_batch({"A": pa.array([10, -10, None], pa.int32())})
    assert expected == compiled(expression).column(rows).to_pylist()


@pytest.mark.parametrize(
    "expression",
    [
        listed("a", 149, " + "),
        listed("a = #", 2_000, " OR "),
        f"CASE {listed('WHEN a = # THEN 1', 1_000, ' ')} ELSE 0 END",
    ],
    ids=["sum", "ORs", "CASE"],
)
def test_a_chain_too_deep_for_python_is_left_to_spark(expression):
    assert compiled(expression) is None
