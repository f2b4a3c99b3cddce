"""Columns, constants, conditions and structs have Spark's values in Arrow."""

import itertools
from decimal import Decimal

from tests.support.lowering import compare

VALUES = {
    "int": [None, 0, -1, 2**31 - 1],
    "tinyint": [None, 0, -128, 5],
    "double": [None, 0.0, -0.0, float("nan"), float("inf"), 1.5],
    "float": [None, 0.0, -0.0, float("nan"), 0.1],
    "decimal(10,2)": [None, Decimal("1.50"), Decimal("-0.01")],
    "string": [None, "", "a", "é", "\U0001f600", "\uffff"],
    "binary": [None, b"", b"\x01", b"\xff"],
    "boolean": [None, True, False],
    "timestamp": [None, -1, 5],
}
FORMS = [
    *(f"a{{0}} {operator} b{{0}}" for operator in ("=", "<", ">=", "<=>")),
    "case when a{0} > b{0} then a{0} when a{0} is null or b{0} = a{0} then b{0} end",
    "named_struct('x', coalesce(a{0}, b{0}), 'y', 'é\\n', 'z', 1.50, 'n', null, 'l', array(1, null), 'd', -0.0D)",
]


def test_conditions_agree_with_spark_for_every_pair_of_values(script_spark):
    pairs = [list(itertools.product(values, repeat=2)) for values in VALUES.values()]
    columns = [[some[row % len(some)][side] for row in range(36)] for some in pairs for side in (0, 1)]
    ddl = ", ".join(f"{name}{at} {kind}" for at, kind in enumerate(VALUES) for name in "ab")
    outcomes = compare(script_spark, ddl, columns, [form.format(at) for at in range(len(VALUES)) for form in FORMS])
    assert {name: each for name, each in outcomes.items() if each.undecided} == {}


def test_collations_and_unknown_functions_stay_in_spark(script_spark):
    expressions = ["a collate utf8_lcase = 'A'", "soundex(a)", "spark_partition_id() > 0"]
    outcomes = compare(script_spark, "a string", [["a"]], expressions)
    assert all(each.reason for each in outcomes.values())
    assert outcomes["soundex(a)"].reason == "soundex"
