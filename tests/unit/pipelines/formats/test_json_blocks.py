"""The compiled JSON reader gives what the row decoder gives, and leaves it no ordinary record."""

import random

import pyarrow as pa
import pytest

from pipelines.formats.json.codec import JsonCodec
from pipelines.formats.kafka import KafkaCodec
from pipelines.formats.layout import Layout
from pipelines.plan import Column
from pipelines.plan.types import SqlType, parse_type
from tests.support.formats.samples import COLUMNS, ODD, TYPES, damaged, decoded, json_text, rows

pytestmark = pytest.mark.usefixtures("compiled_blocks")
RECORD = SqlType("struct", inner=tuple(map(parse_type, TYPES)), names=tuple(column.field for column in COLUMNS))


def compare(seed, count, *, version1=False):
    dice, codec = random.Random(seed), JsonCodec(Layout(COLUMNS, version1=version1))
    raws = [json_text(dice, RECORD, dice.choice([0, 0.02])).encode() for _ in range(count)]
    raws = [damaged(dice, raw) if dice.random() < 0.4 else raw for raw in raws]
    for raw, alone, together in zip(raws, decoded(codec, raws, alone=True), decoded(codec, raws), strict=True):
        assert alone == together, raw


@pytest.mark.parametrize("version1", [False, True])
def test_a_block_decodes_as_its_records_do_alone(version1):
    compare(1, 800, version1=version1)


@pytest.mark.parametrize("version1", [False, True])
@pytest.mark.parametrize("type_", TYPES)
def test_every_odd_value_decodes_as_it_does_alone(type_, version1):
    for wrapped, template in ((False, "%s"), (True, '{"v": %s }'), (True, '{"other":%s}')):
        codec = JsonCodec(Layout((Column("V", "v", type_),), wrapped=wrapped, version1=version1))
        raws = [(template % text).encode() for text in [*ODD, "null", ""]]
        assert decoded(codec, raws, alone=True) == decoded(codec, raws)


def test_ordinary_records_are_not_left_to_the_row_decoder():
    dice = random.Random(2)
    raws = pa.array([json_text(dice, RECORD, 0).encode() for _ in range(300)])
    assert [] == raws.take(JsonCodec(Layout(COLUMNS)).read_block(raws)[1]).to_pylist()


def test_written_rows_are_read_back():
    codec, written = JsonCodec(Layout(COLUMNS)), rows(3, COLUMNS, 300)
    raws = [codec.write(row) for row in written]
    assert repr(written) == repr([codec.read(raw) for raw in raws])
    assert decoded(codec, raws, alone=True) == decoded(codec, raws)


def test_unused_columns_are_still_checked():
    columns = (Column("A", "a", "int"), Column("B", "b", "array<int>"))
    found = decoded(JsonCodec(Layout(columns, used=frozenset("A"))), [b'{"a":1,"b":[2]}', b'{"a":1,"b":2}'] * 10)
    assert ["(1, None, None)", "(None, None, 'b: int is no ARRAY<INTEGER>')"] * 10 == found


@pytest.mark.parametrize("type_", ["string", "int", "bigint", "double", "bytes"])
@pytest.mark.parametrize("bad", [[], [b"", b"\xff", b"123456789"]])
def test_a_block_in_the_kafka_format_decodes_as_its_records_do_alone(type_, bad):
    codec = KafkaCodec(Layout((Column("K", "k", type_),)))
    raws = [*map(codec.write, rows(4, codec.layout.columns, 50, nulls=0)), *bad]
    assert decoded(codec, raws, alone=True) == decoded(codec, raws)
