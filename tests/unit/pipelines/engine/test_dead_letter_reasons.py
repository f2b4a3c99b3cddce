"""The reason in a dead letter's header is plain English, whichever Python error the decoder met."""

import pyarrow as pa
import pytest

from pipelines.formats.decode import decoder
from pipelines.formats.records import GivenRecords
from pipelines.operators.dead_letters import dead_letters
from pipelines.plan import Column, Source
from statestore.server.dead_letter import dead_letter

DOES_NOT_FIT = "the number does not fit: it is too large or has too many digits"


def reason_of(column_type, value, *, value_format="json", key=b"k"):
    columns = (Column("K", "k", "string", key=True), Column("V", "v", column_type))
    decode = decoder(Source("S", "s", value_format, columns), (), lambda *_: None)
    [rows] = decode([GivenRecords(0, pa.array([key]), pa.array([value]), pa.array([0]), pa.array([1]))])
    [text] = dead_letters(rows.column("__error"), rows.column("__raw")).to_pylist()
    return dict(dead_letter(text).headers)["reason"].decode()


@pytest.mark.parametrize(
    ("column_type", "field", "expected"),
    [
        ("decimal(10,2)", "1e400", DOES_NOT_FIT),
        ("decimal(10,2)", '"Infinity"', DOES_NOT_FIT),
        ("decimal(10,2)", '"ten"', "the text is not a number"),
        ("decimal(10,2)", "0.001", "0.001 does not fit DECIMAL(10, 2)"),
        pytest.param("bigint", f'"{"9" * 5000}"', DOES_NOT_FIT, id="5000 digits"),
        ("int", '"ten"', "'ten' is not an integer"),
        ("double", '"ten"', "'ten' is not a number"),
        ("int", "true", "expected a number, found a boolean"),
        ("int", "[]", "expected a number, found an array"),
        ("int", '{"a": 1, "a": 2}', "expected a number, found an object"),
        ("boolean", "1.5", "expected a boolean, found a number"),
        ("boolean", "[1.5, null]", "expected a boolean, found an array"),
        ("boolean", '{"a": true}', "expected a boolean, found an object"),
        ("array<int>", "1.5", "expected ARRAY<INTEGER>, found a number"),
        ("array<int>", "-0", "expected ARRAY<INTEGER>, found a number"),
        ("array<int>", '"1"', "expected ARRAY<INTEGER>, found a string"),
        ("array<decimal(10,2)>", "[1e400]", DOES_NOT_FIT),
        ("struct<`price`:decimal(10,2)>", '{"price": 1e400}', f"price: {DOES_NOT_FIT}"),
        ("bytes", "1.5", "expected base64, found a number"),
        ("bytes", '"é"', "expected base64, found non-ASCII characters"),
        ("string", r'"\ud800"', "the text contains an unpaired surrogate"),
        # The user's own text is never reworded.
        ("boolean", '"x: list is no number"', "'x: list is no number' is no BOOLEAN"),
    ],
)
def test_a_json_field_that_does_not_fit_is_explained(column_type, field, expected):
    assert f"value does not fit the columns: v: {expected}" == reason_of(column_type, f'{{"v": {field}}}'.encode())


@pytest.mark.parametrize(
    ("value_format", "value", "expected"),
    [
        ("json", b'{"v": 1e99999999999999999999}', DOES_NOT_FIT),
        ("json", b'{"v": "\xff"}', "invalid UTF-8 at byte 7"),
        ("json", b'{"v": "\xe2\x82"}', "invalid UTF-8 at byte 7"),
        ("delimited", b"1e400", DOES_NOT_FIT),
        ("delimited", b"1,2", "the number of fields is 2, but the source declares 1"),
    ],
)
def test_a_value_that_cannot_be_read_is_explained(value_format, value, expected):
    reason = reason_of("decimal(10,2)", value, value_format=value_format)
    assert f"value does not fit the columns: {expected}" == reason


def test_a_key_that_cannot_be_read_is_explained():
    assert "key does not fit column K: invalid UTF-8 at byte 1" == reason_of("int", b"{}", key=b"a\xff")
