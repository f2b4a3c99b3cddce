"""Formats as SQL and the test runner see them."""

import json
import sys
from types import SimpleNamespace

import pyarrow as pa
import pytest

from pipelines.formats import registry, schemas
from pipelines.formats.base import Codec, Format
from pipelines.formats.encode import value_encoder
from pipelines.formats.value_decoder import BlockValues
from pipelines.loading.written import value_bytes
from pipelines.plan import Column, Source
from pipelines.sql import SqlError, parse_pipeline
from pipelines.sql.planner.inference import with_inferred_columns
from pipelines.testing.records import Record
from pipelines.testing.topics import Topic
from statestore.errors import InvalidConfig
from statestore.kafka.schema_registry import Schema

COPY = "CREATE STREAM o AS SELECT * FROM s EMIT CHANGES;"


def planned(sql):
    return parse_pipeline(sql, pipeline="p").queries[0]


class WordsCodec(Codec):
    def read(self, raw):
        words = raw.decode().split()
        if len(words) != len(self.layout.columns):
            raise ValueError(f"{len(words)} words")
        return words

    def write(self, row):
        return " ".join(row).encode()


def test_a_new_format_needs_a_codec_and_its_registration(monkeypatch):
    monkeypatch.setitem(registry.FORMATS, "words", None)
    monkeypatch.setitem(sys.modules, "words_format", SimpleNamespace(Words=WordsCodec))
    registry.register(Format("words", "words_format:Words", lambda type_: None if type_.kind == "string" else ""))
    create = "CREATE STREAM s (a STRING, b {}) WITH (kafka_topic='s', value_format='WORDS');"
    with pytest.raises(SqlError, match="value format WORDS cannot hold column B of type INTEGER"):
        planned(create.format("INT") + COPY)
    query = planned(create.format("STRING") + COPY)
    columns, reasons = BlockValues(query.source).decode(pa.array([b"x  y", b"z"]))
    assert [None, "value does not fit the columns: 1 words"] == reasons.to_pylist()
    assert [b"x y"] == value_encoder(query).encode([column[:1] for column in columns]).to_pylist()
    assert b"p q" == value_bytes(query.source, {"A": "p", "B": "q"})
    topic = Topic(query.source)
    topic.put(Record("s", value={"A": "m", "b": "n"}))
    assert (b"m n", {"a": "m", "b": "n"}) == (topic.records[0].value, topic.read()[0].value)


def test_bytes_in_the_kafka_format_are_base64_in_test_files_and_insert_values():
    topic = Topic(source := Source("S", "s", "kafka", (Column("B", "b", "bytes"),)))
    topic.put(Record("s", "k", "AP8="))
    assert b"\0\xff" == topic.records[0].value == value_bytes(source, {"B": "AP8="})
    assert ("k", "AP8=") == (topic.read()[0].key, topic.read()[0].value)


@pytest.mark.parametrize(
    ("columns", "properties", "message"),
    [
        ("a ARRAY<ARRAY<INT>>", "value_format='protobuf'", "cannot directly contain"),
        ("a INT", "value_format='protobuf_nosr', wrap_single_value=false", "always wraps"),
        ("a MAP<INT, INT>", "value_format='avro'", "map keys are strings"),
        ("a STRUCT<`b c` INT>", "value_format='avro'", "cannot hold the name b c"),
    ],
)
def test_what_a_format_cannot_hold_is_rejected(columns, properties, message):
    with pytest.raises(SqlError, match=message):
        planned(f"CREATE STREAM s ({columns}) WITH (kafka_topic='s', {properties});{COPY}")


@pytest.fixture
def known():
    fields = [
        {"name": "userId", "type": "long"},
        {"name": "tags", "type": ["null", {"type": "array", "items": "string"}]},
    ]
    with schemas.using(memory := schemas.MemorySchemas()):
        memory.register("s-value", Schema("AVRO", json.dumps({"type": "record", "name": "R", "fields": fields})))
        memory.register("s-key", Schema("AVRO", '"int"'))
        memory.register("bare-value", Schema("AVRO", '"double"'))
        memory.register("odd-value", Schema("JSON", '{"type":"object","properties":{"a` INT, `b":{"type":"string"}}}'))
        yield


@pytest.mark.parametrize(
    ("given", "properties", "expected"),
    [
        ("", "kafka_topic='s', format='AVRO'", ["*ROWKEY int", "USERID bigint", "TAGS array<string>"]),
        (
            "(k STRING KEY /* ) */) -- )\n",
            "kafka_topic='s', value_format='avro'",
            ["*K string", "USERID bigint", "TAGS array<string>"],
        ),
        ("(userId INT)", "kafka_topic='s', format='avro'", ["*ROWKEY int", "USERID int"]),
        ("", "kafka_topic='bare', format='avro', wrap_single_value=false", ["ROWVAL double"]),
    ],
)
def test_columns_are_inferred_into_the_statement(known, given, properties, expected):
    sql = f"CREATE STREAM s {given} WITH ({properties});\n{COPY}"
    complete = with_inferred_columns(sql)
    assert expected == [f"{'*' * each.key}{each.name} {each.type}" for each in planned(complete).source.columns]
    assert (sql.count("\n"), complete) == (complete.count("\n"), with_inferred_columns(complete))


@pytest.mark.parametrize(
    ("properties", "message"),
    [
        ("kafka_topic='none', value_format='avro'", "no subject 'none-value'"),
        ("kafka_topic='s', value_format='protobuf'", "of type AVRO, but the format is PROTOBUF"),
        ("kafka_topic='bare', value_format='avro'", "describes a DOUBLE"),
        ("kafka_topic='odd', value_format='json_sr'", "cannot be a name in SQL"),
    ],
)
def test_what_cannot_be_inferred_is_explained(known, properties, message):
    with pytest.raises(SqlError, match=message):
        with_inferred_columns(f"CREATE STREAM s WITH ({properties});")


def test_a_format_with_schemas_needs_a_registry(monkeypatch):
    monkeypatch.setattr(schemas, "_connected", {})
    with pytest.raises(InvalidConfig, match="none is configured"):
        with_inferred_columns("CREATE STREAM o WITH (value_format='avro') AS SELECT * FROM s;")
