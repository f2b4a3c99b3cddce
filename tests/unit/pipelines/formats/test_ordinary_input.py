"""Ordinary variations of JSON and CSV input, and what a batch planned by release 0.1.0 makes of them."""

from decimal import Decimal

import pyarrow as pa
import pytest

from pipelines.formats.layout import Layout
from pipelines.formats.registry import FORMATS
from pipelines.plan import Column


def codec(form, *types, **options):
    columns = tuple(Column(f"C{at}", f"c{at}", type_) for at, type_ in enumerate(types))
    return FORMATS[form].codec_class(Layout(columns, wrapped=False, **options))


@pytest.mark.parametrize(
    ("text", "rounded"),
    [
        ("12345678901234567.89", "1.2345678901234568e+16"),
        ("19.90", "19.9"),
        ("0.00000001", "1e-08"),
        ("1E+3", "1000.0"),
        ("-0", "0"),
        ('{"a":[1.10,null,"é"]}', '{"a":[1.1,null,"é"]}'),
    ],
)
def test_json_numbers_read_as_strings_keep_their_digits(text, rounded):
    assert [text] == codec("json", "string").read(text.encode())
    assert [rounded] == codec("json", "string", version1=True).read(text.encode())


@pytest.mark.parametrize(
    ("type_", "text", "value"),
    [
        ("boolean", " true", True),
        ("boolean", "FALSE\t", False),
        ("int", "3.0", 3),
        ("bigint", " -9007199254740993.00 ", -9007199254740993),
        ("bigint", "1.5E3", 1500),
        ("timestamp", "2024-03-05T10:20:30.123999Z", 1709634030123),
        ("timestamp", "2024-03-05T10:20:30+02:00", 1709626830000),
        ("timestamp", "2024-03-05 10:20:30+0200", 1709626830000),
        ("timestamp", "2024-03-05T10:20", 1709634000000),
        ("timestamp", "2024-03-05", 1709596800000),
        ("timestamp", "1969-12-31T23:59:59.9999Z", -1),
        ("date", "2024-03-05", 19787),
        ("time", "10:20:30.5", 37230500),
    ],
)
def test_texts_convert_in_csv_and_json_but_not_in_a_version_1_batch(type_, text, value):
    for form, raw in (("delimited", text), ("json", '"' + text.replace("\t", "\\t") + '"')):
        assert [value] == codec(form, type_).read(raw.encode())
        with pytest.raises(ValueError, match=r"invalid literal|is no BOOLEAN"):
            codec(form, type_, version1=True).read(raw.encode())


@pytest.mark.parametrize(
    ("form", "type_", "raw", "reason"),
    [
        ("delimited", "int", b"3.5", "invalid literal for int() with base 10: '3.5'"),
        ("delimited", "int", b"3e20", "invalid literal for int() with base 10: '3e20'"),
        ("delimited", "boolean", b" yes", "' yes' is no BOOLEAN"),
        ("delimited", "date", b"2023-02-29", "invalid literal for int() with base 10: '2023-02-29'"),
        ("delimited", "string", b'"open', "unexpected end of data"),
        ("json", "boolean", b"1.50", "Decimal('1.50') is no BOOLEAN"),
        ("json", "array<int>", b"1.5", "Decimal is no ARRAY<INTEGER>"),
    ],
)
@pytest.mark.parametrize("version1", [False, True])
def test_records_that_are_still_bad_keep_their_reason(form, type_, raw, reason, version1):
    with pytest.raises(ValueError) as caught:
        codec(form, type_, version1=version1).read(raw)
    assert reason == str(caught.value)


def test_a_byte_order_mark_is_not_part_of_the_first_csv_field():
    assert ["a,b", 1] == codec("delimited", "string", "int").read('\ufeff"a,b",1'.encode())
    assert [7] == codec("delimited", "int", key=True).read("\ufeff7".encode())
    text = codec("delimited", "string")
    assert ["\ufeffa"] == text.read(text.write(["\ufeffa"]))


def test_small_decimals_have_no_exponent_in_csv_values_and_keep_it_in_keys():
    column = pa.array([Decimal(0), Decimal("1e-9")], pa.decimal128(18, 16))
    values, keys = (codec("delimited", "decimal(18,16)", key=key) for key in (False, True))
    assert [b"0.0000000000000000", b"0.0000000010000000"] == values.write_block([column]).to_pylist()
    assert [b"0E-16", b"1.0000000E-9"] == keys.write_block([column]).to_pylist()
    assert [0] == values.read(b"0E-16")
