"""The columnar conversions of nested state and of a processor's rows give what converting each value gives."""

import json
import random
from datetime import date
from decimal import Decimal

import pyarrow as pa
import pytest

from pipelines.operators.aggregate import nested_codec
from pipelines.operators.processor.frames import RowForm

TEXTS = ["", 'a"b\\', "line\nbreak", "\x7fé😀", ", ", "null", None]
PAIR = pa.struct([("d", pa.decimal128(20, 8)), ("b", pa.list_(pa.binary()))])
# Each case has a type, values, and the JSON forms of those values.
NESTED = [
    (pa.list_(pa.string()), [TEXTS, [], None, [None]], None),
    (pa.list_(pa.float64()), [[0.1, -0.0, 1e300, float("inf"), None], [5e-324]], None),
    (pa.list_(pa.list_(pa.int64())), [[[-(2**63)], None, []], None, [[], [1, None]]], None),
    (pa.list_(pa.bool_()), [[], [True, None, False]], None),
    (pa.list_(pa.int32()), [[], None, []], None),
    (pa.map_(pa.string(), pa.int32()), [[("a", 1), ("b", None)], None, [], [("c", 2)]], None),
    (pa.list_(pa.struct([])), [[{}, None], []], [[[], None], []]),
    (
        PAIR,
        [{"d": Decimal("1E-8"), "b": [b"\xff", None]}, None, {"d": None, "b": None}],
        [["1E-8", ["/w==", None]], None, [None, None]],
    ),
]


@pytest.mark.parametrize(("kind", "values", "forms"), NESTED)
def test_nested_values_are_stored_as_json_dumps_writes_them(kind, values, forms):
    expected = [None if form is None else json.dumps(form).encode() for form in forms or values]
    for start in range(len(values) + 1):
        array = pa.array(values, kind).slice(start)
        stored = nested_codec.to_bytes(array)
        assert stored.to_pylist() == expected[start:]
        assert nested_codec.from_bytes(stored, kind) == array


def columns():
    draw = random.Random(1)
    # Every quarter of an hour around a change to winter time, and times from all centuries.
    micros = [1_698_537_600_000_000 + step * 900_000_000 for step in range(12)]
    micros += [draw.randrange(-6 * 10**16, 25 * 10**16) for _ in range(200)]
    for zone in (None, "UTC", "Europe/Berlin", "America/Sao_Paulo", "+05:30"):
        for values in ([None, *micros], micros, [None, None], [0, 253_402_000_000_000_000]):
            yield pa.array(values, pa.int64()).view(pa.timestamp("us", zone))
    for days in ([date(1969, 12, 31), None, date(2024, 2, 29)], [date.min, date.max], [None]):
        yield pa.array(days, pa.date32())
    for scale in (0, 2, 18, 38):
        numbers = [0, 1, -1, 100, 10**38 - 1, -(10**20)]
        yield pa.array([None, *(Decimal(f"{number}E-{scale}") for number in numbers)], pa.decimal128(38, scale))


def test_a_processor_gets_the_values_that_arrow_converts():
    for column in columns():
        for some in (column, column.slice(1)):
            found = RowForm("UTC").keys(pa.record_batch([some], names=["a"]))
            assert repr([value for (value,) in found]) == repr(some.to_pylist())


def test_a_time_beyond_pythons_years_is_an_error():
    with pytest.raises(OverflowError):
        RowForm("UTC").keys(pa.record_batch([pa.array([2**62]).view(pa.timestamp("us"))], names=["a"]))
