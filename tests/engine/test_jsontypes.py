"""Blocks of records with decimals and nested values decode exactly as each record does alone."""

import json
import random

import pyarrow as pa
import pytest

from pipelines.formats.value_decoder import BlockValues
from pipelines.sql import parse_pipeline

SQL = """
CREATE STREAM sales (
  amount DECIMAL(7, 2), rate DECIMAL(38, 20), tags ARRAY<VARCHAR>,
  buyer STRUCT<userId BIGINT, home STRUCT<city VARCHAR, zip INT>>, lines ARRAY<STRUCT<sku VARCHAR, price DECIMAL(5, 1)>>
) WITH (kafka_topic='sales', value_format='json');
CREATE STREAM copied AS SELECT * FROM sales EMIT CHANGES;
"""
SOURCE = parse_pipeline(SQL, pipeline="p", default_tasks=1).queries[0].source
USUAL = {
    "decimal": ["12.5", "0", "-3", '"7.1"', "null", "1e1", "999.9"],
    "text": ['"a"', '"Zürich"', '"a\\"b"', '"\\u00e9"', "null", '"123e4567-e89b"'],
    "int": ["1", "-7", "null"],
}
ODD = {
    "decimal": [
        *("1e-99999999", "1e400", "0e-500", '"1e-2000000000"', '"1\\u0065-99999999"', '"1e0x7f"', '"1e0x1"', "1e-9"),
        *("9" * 27, "9" * 70, "1." + "0" * 60, "0." + "0" * 300 + "1", "1.005", "123456", "1234567.5", "-0", "-0.0"),
        *('"1."', '".5"', '"+1"', '" 1"', '""', '"1e"', '"1e+"', '"-"', '"."', '"1e+-1"', '"1e++1"', '"1e-+1"'),
        *("true", "NaN", '"NaN"', "[1]", "{}", "01", '"1_0"', '"1E2"', "1.50E+1"),
    ],
    "text": ["1.50", "true", '{"a":1}', '"\\udc00"', '"\\ud800"', "[]"],
    "int": ['"3"', "1.0", "1.5", "3000000000", "9" * 20, "false"],
}


def record(dice, odd):
    def value(kind):
        return dice.choice((ODD if dice.random() < odd else USUAL)[kind])

    def name(text):
        escaped = f"\\u{ord(text[0]):04x}{text[1:]}"
        others = [text.upper(), text.lower(), text.title(), escaped, text.replace("s", "ſ"), "other"]
        return dice.choice(others) if dice.random() < odd else text

    def struct(**fields):
        if dice.random() < odd:
            return dice.choice(["null", "[]", "1", "{}"])
        pairs = [pair for pair in fields.items() if dice.random() > 0.1]
        pairs += pairs[:1] if dice.random() < odd else []
        return "{" + ",".join(f'"{name(key)}":{text}' for key, text in pairs) + "}"

    def array(item):
        if dice.random() < odd:
            return dice.choice(["null", "[null,null]", "[[]]", '"x"', "{}"])
        return "[" + ",".join(item() for _ in range(dice.randrange(3))) + "]"

    return struct(
        amount=value("decimal"),
        rate=value("decimal"),
        tags=array(lambda: value("text")),
        buyer=struct(userId=value("int"), home=struct(city=value("text"), zip=value("int"))),
        lines=array(lambda: struct(sku=value("text"), price=value("decimal"))),
    ).encode()


def rows(reader, values):
    columns, reasons = reader.decode(pa.array(values, pa.binary()))
    for column in columns:
        column.validate(full=True)
    return list(zip(*(column.to_pylist() for column in (*columns, reasons)), strict=True))


def one_by_one(values):
    reader = BlockValues(SOURCE)
    reader._fields = None
    return rows(reader, values)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("odd", [0.001, 0.02])
def test_a_block_decodes_as_its_records_do_alone(seed, odd):
    dice, reader = random.Random(seed), BlockValues(SOURCE)
    for size in [1] * 100 + [3, 70, 400]:
        values = [record(dice, odd) for _ in range(size)]
        assert one_by_one(values) == rows(reader, values), values[0]


@pytest.mark.parametrize("number", ODD["decimal"])
def test_an_odd_number_decodes_as_it_does_alone(number):
    for template in ('{"amount":%s}', '{"rate": %s }', '{"lines":[{"price":%s}]}'):
        values = [b'{"amount":1}', (template % number).encode()]
        assert one_by_one(values) == rows(BlockValues(SOURCE), values)


@pytest.mark.parametrize("undeclared", [{}, {"note": {"Deep": [1]}}])
def test_ordinary_records_are_not_decoded_one_by_one(monkeypatch, undeclared):
    dice = random.Random(1)
    values = [json.dumps(json.loads(record(dice, 0)) | undeclared).encode() for _ in range(300)]
    expected = one_by_one(values)
    monkeypatch.setattr(BlockValues, "_singly", lambda *_: pytest.fail("a record was decoded alone"))
    assert expected == rows(BlockValues(SOURCE), values)
