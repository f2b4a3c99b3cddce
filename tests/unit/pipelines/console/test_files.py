"""Data files as people save them give the same rows, or an error that names the cause."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from unittest.mock import Mock

import pyarrow as pa
import pytest
from pyarrow import parquet
from typer.testing import CliRunner

from ops.cli.main import app
from pipelines.formats.registry import value_codec
from pipelines.loading.files import Options, read_file
from pipelines.loading.load import create_stream, records_of, undeclared
from pipelines.plan.conventions import Conventions
from pipelines.sql import parse_statement
from pipelines.sql.planner.create_source import define
from statestore.errors import InvalidInput

PLAIN = 'shop,zip,n,price,day,paid\n"Zoë\nLtd",01234,1,1234.5,1970-01-03,true\nb,99999,NA,0.25,,FALSE\n'
ROWS = [["Zoë\nLtd", "01234", 1, 1234.5, 2, True], ["b", "99999", None, 0.25, None, False]]
EUROPEAN = PLAIN.replace(",", ";").replace("1234.5", "1.234,5").replace("0.25", "0,25")


def rows_of(data, **options):
    """What the printed stream reads from the records."""
    file = read_file(data.encode() if isinstance(data, str) else data, Options(**options))
    source = define(parse_statement(create_stream(file, "my-topic", None)).statement).source
    return [value_codec(source).read(value) for _, value in records_of(file, undeclared(file, "t", None))]


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (PLAIN, {}),
        *((PLAIN.encode(name), {}) for name in ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        (PLAIN.encode("cp1252"), {"encoding": "cp1252"}),
        (PLAIN.replace("\n", "\r\n").replace("\r\nLtd", "\nLtd"), {}),
        (PLAIN.replace(",", "\t").rstrip(), {}),
        (EUROPEAN, {}),
        (PLAIN.replace(",", ", ").replace("NA", "n/a"), {}),
        (f"sep=;\r\n{EUROPEAN};;;;;\n\n", {}),
        (PLAIN.replace("\n", ",\n").replace(",\nLtd", "\nLtd"), {}),
        (f"Orders\n\n{PLAIN}", {"skip_lines": 1}),
        (f"Orders\n{PLAIN}", {}),
        (f"Sales,,,,,\r\n,,,,,\r\n{PLAIN}", {}),
        (f'"Sales\nby shop";;;;;\nMarch, 2026;;;;;\n\n{EUROPEAN}', {}),
    ],
)
def test_variants_of_a_csv_file_give_the_same_rows(data, options):
    assert rows_of(data, **options) == ROWS


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (PLAIN.encode("cp1252"), "not UTF-8.*--encoding"),
        ("a,b;c\n1,2;3\n", "delimiter is ambiguous"),
        ("a;b\nx;1.234\n", "number is ambiguous.*1.234"),
        ('a,b\nx,"1,234"\n', "number is ambiguous"),
        ("a,b\n1,2\n1,2,3\n", "3 fields, but the header has 2.*row=`3`"),
        ('a,b\n1,"open\n2,x\n', "not closed properly.*line=`2`"),
        ("name\nSmith, Ann\nJones, Bo\n", "--skip-lines"),
        ("shop,,\nnorth,tea,hot\nsouth,mug,red\n", "--skip-lines"),
        ("shop,\nnorth,NA\nsouth,2\n", "--skip-lines"),
        ("Sales,\n,\nnorth,1\nsouth,2\n", "--skip-lines"),
        ("Sales,,\n,,\nshop,,n\nnorth,tea,1\n", "--skip-lines"),
        ("1,2\n3,4\n", "add a header"),
        ("a,A\n1,2\n", "same name"),
        ("", "no header"),
        ('{"a":1}\n{"a":\n', "not valid JSON.*line=`2`"),
        ('{"a":1}\n7\n', "not a JSON object"),
        ('{"a":1}\n{"a":"x"}\n', "no common schema"),
        (b"PAR1 cut off", "cannot read the Parquet file"),
        (b"PK\x03\x04", "spreadsheet"),
    ],
)
def test_an_ambiguous_or_broken_file_names_the_cause(data, cause):
    with pytest.raises(InvalidInput, match=cause):
        rows_of(data)


@pytest.mark.parametrize(
    "days",
    [
        ("1 Feb 2026", "14 Mar 2026"),
        ("01-FEB-2026", "14-MAR-2026"),
        ('"February 1, 2026"', '"March 14th, 2026"'),
        ("01.02.2026", "14.03.2026"),
        ("2/1/2026", "3/14/2026"),
        ("2026/02/01", "2026/03/14"),
    ],
)
def test_dates_with_one_reading_are_dates(days):
    file = "n,day\n1,{}\n2,N/A\n3,{}\n"
    assert rows_of(file.format("2026-02-01", "2026-03-14")) == rows_of(file.format(*days))


def test_dates_with_a_time_are_timestamps():
    rows = rows_of("at\n1/1/1970 12:01 AM\n1/1/1970 12:00:01.5 PM\n1/13/1970\n")
    assert [[60_000], [43_201_500], [12 * 86_400_000]] == rows


@pytest.mark.parametrize(
    "days",
    [
        ("01/02/2026", "03/04/2026"),
        ("14/03/2026", "03/14/2026"),
        ("14.03.2026", "30.02.2026"),
        ("14.03.26", "15.03.26"),
        ("2026.1.12", "2026.2.13"),
    ],
)
def test_other_dates_stay_text_with_a_notice(days):
    data = "\n".join(["day", *days]).encode()
    assert [[day] for day in days] == rows_of(data)
    assert "PARSE_DATE" in read_file(data, Options()).notices[0]


@pytest.mark.parametrize(
    ("declared", "flags", "key", "day"),
    [
        ("", [], None, "2026-03-14"),
        ("", ["--text", "sale day"], None, "14.03.2026"),
        ("", ["--key", "sale day"], b"14.03.2026", "14.03.2026"),
        ("sale_day DATE", [], None, "2026-03-14"),
        ("sale_day STRING", [], None, "14.03.2026"),
        ("n INT", ["--key", "sale day"], b"14.03.2026", "14.03.2026"),
        ("id STRING KEY, n INT", ["--key", "sale day"], b'"14.03.2026"', "14.03.2026"),
        ("id DATE KEY, n INT", ["--key", "sale day"], b"20526", "2026-03-14"),
    ],
)
def test_produce_keeps_a_date_as_written_where_text_is_wanted(monkeypatch, declared, flags, key, day):
    statement = f"CREATE STREAM s ({declared}) WITH (kafka_topic='t', format='json');"
    readers, sent = [define(parse_statement(statement).statement)] if declared else [], []
    monkeypatch.setattr("ops.cli.produce.settings_of_here", Mock())
    monkeypatch.setattr("ops.cli.produce._readers", Mock(return_value=readers))
    monkeypatch.setattr("pipelines.loading.target.require_no_schema", Mock())
    monkeypatch.setattr("pipelines.loading.target.declared_conventions", Mock(return_value=Conventions()))
    monkeypatch.setattr("pipelines.loading.load.load", lambda records, *_, **__: sent.extend(records) or False)
    result = CliRunner().invoke(app, ["produce", "t", "-", *flags], input="Sales,\n,\nSale Day,n\n14.03.2026,1\n")
    assert 0 == result.exit_code, result.output
    assert [(key, [day, 1])] == [(each, list(json.loads(value).values())) for each, value in sent]
    assert "skipped the title 'Sales'" in result.stderr
    assert (day == "2026-03-14") == ("loaded as dates" in result.stderr)


def test_numbers_keep_their_digits():
    long = "9007199254740993,12345678901234567890,0.12345678901234567890"
    assert [[9007199254740993, *map(Decimal, long.split(",")[1:]), 1.234]] == rows_of(f"a,b,c,d\n{long},1.234\n")
    assert [["1", 1234]] == rows_of("a;b\n1;1.234\n", decimal=",", texts=["A"])


def test_json_lines_are_sent_as_written_and_an_array_is_split():
    lines = ['{"a": 1.10, "select": {"x y": [1]}}', '{"a": 2}']
    file = read_file("\r\n\r\n".join(lines).encode("utf-16"), Options())
    assert lines == [value.decode() for _, value in records_of(file, undeclared(file, "t", None))]
    assert [[1.1, {"x y": [1]}], [2.0, None]] == rows_of(json.dumps([json.loads(each) for each in lines], indent=2))


def test_parquet_types():
    at = datetime(1970, 1, 1, 0, 0, 1, 2999, tzinfo=UTC)
    columns = {"at": [at], "d": [date(1970, 1, 2)], "t": [time(0, 0, 2)], "m": [Decimal("1.50")], "y": [b"\xff"]}
    columns |= {"c": pa.array(["x"]).dictionary_encode(), "s": [{"ats": [at]}], "u": pa.array([2**63], pa.uint64())}
    parquet.write_table(pa.table(columns), sink := io.BytesIO())
    assert [[1002, 1, 2000, Decimal("1.50"), b"\xff", "x", {"ATS": [1002]}, 2**63]] == rows_of(sink.getvalue())
