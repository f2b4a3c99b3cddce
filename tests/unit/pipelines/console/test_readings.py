"""`produce` warns of each value that a declared column rejects or may misread, and of no other."""

import io
from datetime import UTC, date, datetime, time

import pyarrow as pa
import pytest
from pyarrow import parquet

from pipelines.formats import schemas
from pipelines.loading.files import Options, read_file
from pipelines.loading.load import records_of
from pipelines.loading.readings import reading_notices
from pipelines.sql import parse_statement
from pipelines.sql.planner.create_source import define

DAY, MOMENT = date(2026, 3, 14), datetime(2026, 3, 14, 10, 30, tzinfo=UTC)
JSON = "value_format='json'"


def stream(columns, options=JSON):
    return define(parse_statement(f"CREATE STREAM s ({columns}) WITH (kafka_topic='t', {options});").statement).source


def notices(columns, data, options=JSON, key=None):
    source, file = stream(columns, options), read_file(data.encode() if isinstance(data, str) else data, Options())
    return reading_notices(file, records_of(file, source, key), source, key)


def in_parquet(value):
    parquet.write_table(pa.table({"v": [value]}), body := io.BytesIO())
    return body.getvalue()


def short_id(value):
    return "parquet" if isinstance(value, bytes) else None


def test_every_column_of_a_bad_row_is_reported():
    assert [
        "Warning: row 1 and 1 more: S.DAY (DATE) reads 46095 as 2096-03-15. A number counts days since 1970.",
        "Warning: row 1: S.PRICE (DOUBLE) cannot read '$2.50' ('$2.50' is not a number). Such rows become dead letters.",
        "Warning: row 1: S.N (INTEGER) cannot read 'x' ('x' is not an integer). Such rows become dead letters.",
    ] == notices("id STRING KEY, day DATE, price DOUBLE, n INT", "id,day,price,n\na,46095,$2.50,x\nb,46096,3,1\n")


@pytest.mark.parametrize(
    ("type_", "data", "expected"),
    [
        ("DATE", "v\n20260314", "reads 20260314 as 57440-"),
        ("DATE", "v\n2026-03-14\n46095", "row 2: S.V (DATE) reads '46095' as 2096-03-15"),
        ("DATE", '{"V": 46095}\n{"v": 46095.0}', "row 1 and 1 more"),
        ("DATE", "v\n01/02/2026", "cannot read '01/02/2026'"),
        ("DATE", "v\n2026-03-14 00:00", "cannot read"),
        ("TIMESTAMP", "v\n1773484200", "as 1970-01-21T12:38:04.200"),
        ("TIMESTAMP", "v\n202603141030", "as 1976-"),
        ("TIMESTAMP", "v\n20260314103000", "as 2612-"),
        ("TIMESTAMP", "v\n46095.4375", "cannot read 46095.4375"),
        ("TIMESTAMP", "v\n1773484200000000", "microseconds"),
        ("TIME", "v\n1030", "reads 1030 as 00:00:01.030"),
        ("INT", "v\n01234", "reads '01234' as 1234"),
        ("BIGINT", "v\n+441134960000", "as 441134960000"),
        ("INT", "v\n3000000000", "too large"),
        ("INT", "v\n2.5", "cannot read 2.5"),
        ("INT", '{"v": {"a": 1, "a": 2}}', "cannot read {...}"),
        ("DOUBLE", "v\n9007199254740993", "as 9007199254740992.0"),
        ("DOUBLE", '{"v": 1e999}', "as inf"),
        ("DOUBLE", '{"v": 1e-999}', "as 0.0"),
        ("DOUBLE", "v;w\n1.200;2,5\n+5;1", "reads '1.200' as 1.2"),
        ("DECIMAL(4,2)", "v\n1.005", "cannot read 1.005"),
        ("BOOLEAN", "v\nyes", "cannot read 'yes'"),
        ("BYTES", "v\ncafe", "reads 'cafe' as 0x71a7de"),
        ("ARRAY<INT>", "v\n[1]", "cannot read '[1]'"),
        ("ARRAY<STRUCT<d DATE>>", '{"v": [{"d": 46095}, {"d": 46095}]}', "row 1: S.V->D (DATE) reads 46095"),
        ("MAP<STRING, DATE>", '{"v": {"a": 46095}}', "as 2096-03-15"),
        ("STRUCT<a INT>", '{"v": {"b": 1}}', "None of its fields"),
        ("TIMESTAMP", in_parquet(DAY), "reads 2026-03-14 as 1970-01-01T00:00:20.526"),
        ("STRING", in_parquet(DAY), "reads 2026-03-14 as '20526'"),
        ("INT", in_parquet(DAY), "reads 2026-03-14 as 20526"),
        ("DATE", in_parquet(MOMENT), "cannot read 2026-03-14T10:30:00.000"),
        ("STRING", in_parquet(b"a"), "reads 0x61 as 'YQ=='"),
    ],
    ids=short_id,
)
def test_a_warning_shows_the_reading(type_, data, expected):
    [notice] = notices(f"v {type_}", data)
    assert expected in notice


@pytest.mark.parametrize(
    ("type_", "data"),
    [
        ("DATE", "v\n14 Mar 2026\nNA"),
        ("DATE", "v\n"),
        ("DATE", "other\n1"),
        ("TIMESTAMP", "v\n1969-01-01 10:30\n1773484200000"),
        ("TIME", "v\n10:30"),
        ("DOUBLE", "v\n2.50\n0.10000000000000001\n7"),
        ("DOUBLE", '{"v": "NaN"}\n{"v": 1.10}\n{"v": "1.200"}'),
        ("DECIMAL(4,2)", "v\n0.1"),
        ("STRING", '{"v": 1.10}\n{"v": [1]}'),
        ("BYTES", '{"v": "YQ=="}'),
        ("DATE", in_parquet(DAY)),
        ("TIME", in_parquet(time(10, 30))),
        ("BYTES", in_parquet(b"a")),
        ("ARRAY<STRUCT<d DATE>>", in_parquet([{"d": DAY}, None])),
    ],
    ids=short_id,
)
def test_an_expected_reading_has_no_warning(type_, data):
    assert [] == notices(f"v {type_}", data)


@pytest.mark.parametrize("form", ["json", "delimited"])
@pytest.mark.parametrize(
    ("type_", "pattern", "value", "expected"),
    [
        ("BIGINT", "", "1773484200", "S.V (event time) reads 1773484200 as 1970-01-21"),
        ("BIGINT", "", "", "timestamp column V holds no time"),
        ("STRING", ", timestamp_format='yyyy-MM-dd'", "today", "does not match the pattern"),
    ],
)
def test_the_event_time_is_checked(form, type_, pattern, value, expected):
    [notice] = notices(f"n INT, v {type_}", f"n,v\n1,{value}", f"value_format='{form}', timestamp='v'{pattern}")
    assert expected in notice


@pytest.mark.parametrize(("type_", "code", "expected"), [("INT", "007", "'007' as 7"), ("STRING", "1.10", "as '1.1'")])
def test_a_key_from_another_column_is_checked(type_, code, expected):
    [notice] = notices(f"id {type_} KEY, n INT", f"code,n\n{code},1", key="code")
    assert expected in notice


def test_rows_are_numbered_and_counted_across_chunks(monkeypatch):
    monkeypatch.setattr("pipelines.loading.readings._CHUNK_ROWS", 2)
    [notice] = notices("v INT", "v\n1\n2\n3\nx\ny\n6\nz")
    assert "row 4 and 2 more: S.V (INTEGER) cannot read 'x'" in notice


@pytest.mark.parametrize("form", ["avro", "protobuf", "json_sr"])
def test_formats_with_a_schema_are_checked(form):
    with schemas.using(schemas.MemorySchemas()):
        [notice] = notices("v DATE, n INT, t STRING", "v,n,t\n46095,,", f"value_format='{form}'")
    assert "reads 46095 as 2096-03-15" in notice


@pytest.mark.parametrize("form", ["avro", "delimited"])
def test_a_second_stream_in_another_format_is_reported(form):
    file = read_file(b"v\n1", Options())
    [notice] = reading_notices(file, records_of(file, stream("v INT")), stream("v INT", f"value_format='{form}'"))
    assert "S cannot read the record" in notice
