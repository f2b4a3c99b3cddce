"""Records that are written with another producer's schemas equal those of that producer's own library."""

import io
import json
import pickle
from datetime import UTC, date, datetime
from decimal import Decimal

import fastavro
import pyarrow as pa
import pytest
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

from pipelines.formats import schemas
from pipelines.formats.foreign.detect import Sampled, conventions_of
from pipelines.formats.foreign.partitioners import partitions_of
from pipelines.formats.protobuf.schema import file_of
from pipelines.formats.registry import conforming, key_codec, value_codec
from pipelines.loading.written import key_bytes, value_bytes
from pipelines.plan.conventions import Conventions
from pipelines.sql import parse_pipeline
from statestore.errors import InvalidInput
from statestore.kafka.schema_registry import Schema


@pytest.fixture(autouse=True)
def registry():
    with schemas.using(memory := schemas.MemorySchemas()):
        yield memory


def source_of(columns, properties):
    sql = f"CREATE STREAM s ({columns}) WITH (kafka_topic='s', {properties}); CREATE STREAM o AS SELECT * FROM s;"
    return parse_pipeline(sql, pipeline="p").sources[0]


def detected(source, records=(), partitions=4):
    return conventions_of(source, key_codec(source), value_codec(source), records, partitions, is_table=False)


def header(registry, subject, schema):
    return b"\0" + registry.register(subject, schema).to_bytes(4, "big")


def record(*fields, name="Dock"):
    return {"type": "record", "name": name, "namespace": "city", "fields": list(fields)}


def field(name, type_, **rest):
    return {"name": name, "type": type_, **rest}


def avro(registry, subject, schema, datum):
    stream = io.BytesIO()
    fastavro.schemaless_writer(stream, schema, datum)
    return header(registry, subject, Schema("AVRO", json.dumps(schema))) + stream.getvalue()


def placed(keys, partitioner="murmur2", partitions=4):
    numbers = partitions_of(pa.array(keys, pa.binary()), partitioner, partitions).to_pylist()
    return [Sampled(number, key, None) for number, key in zip(numbers, keys, strict=True)]


ENUM = {"type": "enum", "name": "State", "symbols": ["OPEN", "SHUT"]}
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}
ENTRY = record(field("key", "string"), field("value", ["null", "int"]), name="Entry")
MOMENT = datetime(2024, 3, 5, 10, 20, 30, 500_000, UTC)


@pytest.mark.parametrize(
    ("column", "given", "type_", "datum"),
    [
        ("BIGINT", 7, "int", 7),
        ("INT", 7, ["double", "null", "int"], ("int", 7)),
        ("DOUBLE", 0.5, "float", 0.5),
        ("STRING", None, ["string", "null"], None),
        ("STRING", "SHUT", ["null", ENUM], "SHUT"),
        ("DECIMAL(4, 1)", "-12.3", MONEY, Decimal("-12.30")),
        ("DECIMAL(4, 1)", "-0.1", {**MONEY, "type": "fixed", "name": "Money", "size": 4}, Decimal("-0.10")),
        ("TIMESTAMP", MOMENT.isoformat(), {"type": "long", "logicalType": "timestamp-micros"}, MOMENT),
        ("TIMESTAMP", 5, {"type": "long", "connect.name": "io.debezium.time.NanoTimestamp"}, 5_000_000),
        ("TIMESTAMP", MOMENT.isoformat(), "string", "2024-03-05T10:20:30.500Z"),
        ("DATE", "2024-03-05", {"type": "int", "logicalType": "date"}, date(2024, 3, 5)),
        ("BYTES", "AP8=", "bytes", b"\0\xff"),
        ("ARRAY<INT>", [1, 2], {"type": "array", "items": "long"}, [1, 2]),
        ("MAP<STRING, INT>", {"a": 1}, ["null", {"type": "map", "values": "int"}], {"a": 1}),
        ("MAP<STRING, INT>", {"a": None}, {"type": "array", "items": ENTRY}, [{"key": "a", "value": None}]),
        ("STRUCT<value INT, `KEY` STRING>", {"key": "a", "value": 2}, ["null", ENTRY], {"key": "a", "value": 2}),
    ],
)
def test_an_avro_value_has_the_registered_schema(registry, column, given, type_, datum):
    schema = record(field("v", "int", default=3), field("someField", type_), field("note", ["string", "null"]))
    expected = avro(registry, "s-value", schema, {"v": 3, "someField": datum, "note": None})
    source = source_of(f"somefield {column}", "value_format='avro'")
    assert expected == value_bytes(source, {"SOMEFIELD": given}, detected(source))


PROTO = """syntax = "proto3"; package city;
import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
message Other { string id = 1; }
message Dock {
  enum State { OPEN = 0; SHUT = 1; }
  message Place { sint32 x = 2; }
  string street = 7; uint32 id = 3; State state = 4; google.protobuf.Timestamp seen = 9;
  google.protobuf.Int64Value free = 1; repeated Place places = 12; map<string, float> loads = 13;
  oneof paid { string card = 20; int32 coins = 21; }
}"""
DOCK = (
    "id INT, street STRING, state STRING, seen TIMESTAMP, free BIGINT, places ARRAY<STRUCT<x INT>>, "
    "loads MAP<STRING, DOUBLE>, card STRING, coins INT"
)


def test_a_protobuf_value_has_the_registered_message_and_its_field_numbers(registry):
    schema = Schema("PROTOBUF", PROTO)
    dock = {"id": 4, "street": "Elm", "state": "SHUT", "seen": "2024-03-05T10:20:30.500Z", "free": 0, "coins": 0}
    dock |= {"places": [{"x": -1}], "loads": {"a": 0.5}}
    message = ParseDict(dock, GetMessageClass(file_of(schema)[0].message_types_by_name["Dock"])())
    expected = header(registry, "s-value", schema) + b"\x02\x02" + message.SerializeToString()
    source = source_of(DOCK, "value_format='protobuf'")
    assert expected == value_bytes(source, {name.upper(): each for name, each in dock.items()}, detected(source))


def test_the_protobuf_message_is_the_one_that_the_records_have(registry):
    start = header(registry, "s-value", Schema("PROTOBUF", PROTO.replace("string id", "string street")))
    source = source_of("street STRING", "value_format='protobuf'")
    assert start + b"\0" == bytes.fromhex(detected(source).value_header)
    assert start + b"\2\2" == bytes.fromhex(detected(source, [Sampled(0, None, start + b"\2\2")]).value_header)


JSON_SCHEMA = {
    "type": "object",
    "properties": {"dockId": {"type": "integer", "minimum": 1}, "place": {"$ref": "#/definitions/place"}},
    "required": ["dockId"],
    "additionalProperties": False,
    "definitions": {"place": {"properties": {"openSince": {"type": "string"}, "street": {"type": "string"}}}},
}


def test_a_json_value_has_the_spelling_of_the_registered_schema(registry):
    start = header(registry, "s-value", Schema("JSON", json.dumps(JSON_SCHEMA)))
    source = source_of("place STRUCT<street STRING, opensince DATE>, dockid INT", "value_format='json_sr'")
    written = value_bytes(source, {"DOCKID": 4, "PLACE": {"OPENSINCE": 1}}, detected(source))
    assert start + b'{"dockId":4,"place":{"openSince":"1970-01-02"}}' == written


AVRO_DOCK = Schema("AVRO", json.dumps(record(field("id", "int"), field("state", ENUM, default="OPEN"))))
REGISTERED = {
    "avro": AVRO_DOCK,
    "protobuf": Schema("PROTOBUF", PROTO),
    "json_sr": Schema("JSON", json.dumps(JSON_SCHEMA)),
}


@pytest.mark.parametrize(
    ("form", "columns", "reason"),
    [
        ("avro", "id INT, colour STRING", "no field for colour"),
        ("avro", "state STRING", "requires id"),
        ("avro", "id STRING", "id is STRING, but int"),
        ("protobuf", "colour STRING", "no field for colour"),
        ("json_sr", "dockid INT, colour STRING", "no field for colour"),
        ("json_sr", "place STRUCT<street STRING>", "requires dockId"),
        ("json_sr", "dockid BOOLEAN", "is BOOLEAN, but integer"),
    ],
)
def test_columns_that_the_schema_cannot_hold_are_rejected(registry, form, columns, reason):
    registry.register("s-value", REGISTERED[form])
    with pytest.raises(InvalidInput, match=reason):
        detected(source_of(columns, f"value_format='{form}'"))


@pytest.mark.parametrize(
    ("form", "columns", "given", "reason"),
    [
        ("avro", "id BIGINT", {}, "id is NULL"),
        ("avro", "id BIGINT", {"ID": 2**31}, "out of range"),
        ("avro", "id INT, state STRING", {"ID": 1, "STATE": "AJAR"}, "not a symbol"),
        ("protobuf", DOCK, {"ID": -1}, "out of range"),
        ("protobuf", DOCK, {"CARD": "", "COINS": 1}, "only one of card, coins"),
        ("json_sr", "dockid INT", {"DOCKID": 0}, r"does not allow \$.dockId"),
        ("json_sr", "dockid INT", {}, r"does not allow \$.dockId"),
    ],
)
def test_a_value_that_the_schema_does_not_allow_is_rejected(registry, form, columns, given, reason):
    registry.register("s-value", REGISTERED[form])
    source = source_of(columns, f"value_format='{form}'")
    with pytest.raises(ValueError, match=reason):
        value_bytes(source, given, detected(source))


@pytest.mark.parametrize("form", ["avro", "protobuf", "json_sr"])
def test_a_schema_that_follows_from_the_columns_grows_with_them(form):
    before, after = (source_of(columns, f"value_format='{form}'") for columns in ("a INT", "a INT, b STRING"))
    first = value_bytes(before, {"A": 1}, detected(before))
    again = conforming(value_codec(before), detected(before, [Sampled(0, None, first)]))
    assert (None, first) == (again.writer, pickle.loads(pickle.dumps(again)).serialize([1]))
    assert [1, "x"] == value_codec(after).read(value_bytes(after, {"A": 1, "B": "x"}, detected(after)))


def test_an_avro_key_has_the_version_that_producers_use(registry):
    used = record(field("id", "long"))
    keys = [avro(registry, "s-key", used, {"id": n}) for n in range(9)]
    latest = avro(registry, "s-key", {**used, "doc": "not in use yet"}, {"id": 8})
    source = source_of("id BIGINT KEY, v INT", "key_format='avro', value_format='json'")
    assert keys[8] == key_bytes(source, {"ID": 8}, detected(source, placed(keys[:8])))
    assert latest == key_bytes(source, {"ID": 8}, detected(source))


@pytest.mark.parametrize("style", [{}, {"separators": (",", ":"), "ensure_ascii": False}, {"ensure_ascii": False}])
@pytest.mark.parametrize(
    ("columns", "given"),
    [
        ("town STRING KEY, dockid INT KEY", {"TOWN": "Köln", "DOCKID": 9}),
        ("k STRUCT<town STRING, dockid INT> KEY", {"K": {"TOWN": "Köln", "DOCKID": 9}}),
    ],
)
def test_a_json_key_has_the_bytes_that_producers_write(columns, given, style):
    *keys, expected = (json.dumps({"dockId": n, "town": "Köln"}, **style).encode() for n in range(10))
    source = source_of(f"{columns}, v INT", "format='json'")
    assert expected == key_bytes(source, given, detected(source, placed(keys)))


def test_a_key_whose_bytes_cannot_be_reproduced_is_rejected_unless_the_partitioner_is_named():
    records = placed([json.dumps({"id": n, "region": "eu"}).encode() for n in range(9)])
    with pytest.raises(InvalidInput, match="declare every field of the key"):
        detected(source_of("k STRUCT<id INT> KEY, v INT", "format='json'"), records)
    named = source_of("k STRUCT<id INT> KEY, v INT", "format='json', partitioner='crc32'")
    assert "crc32" == detected(named, records).partitioner


KEYS = [f"dock {n}".encode() for n in range(60)]


@pytest.mark.parametrize(
    ("records", "partitioner"),
    [
        (placed(KEYS), ""),
        (placed(KEYS, "fnv1a"), "fnv1a"),
        (placed(KEYS[:20], "crc32") + placed(KEYS[20:], "crc32", 3), "crc32"),
        ([Sampled(n % 4, KEYS[n % 7], None) for n in range(60)], ""),
    ],
    ids=["java", "sarama", "grown", "round-robin"],
)
def test_the_partitioner_is_the_one_that_explains_the_records(records, partitioner):
    source = source_of("k STRING KEY, v INT", "value_format='json'")
    assert Conventions(partitioner=partitioner) == detected(source, records)


def test_an_unknown_partitioner_is_rejected():
    records = [Sampled(n % 4, key, None) for n, key in enumerate(KEYS)]
    with pytest.raises(InvalidInput, match=r"unknown way.*PARTITIONER"):
        detected(source_of("k STRING KEY, v INT", "value_format='json'"), records)


EVENTS = [record(field("amount", "int"), name=name) for name in ("Opened", "Refunded")]
UNIONS = {
    "avro": (Schema("AVRO", json.dumps(record(field("e", ["null", *EVENTS, "string"])))), "E", "REFUNDED", "STRING"),
    "protobuf": (
        Schema(
            "PROTOBUF",
            'syntax = "proto3"; message E { oneof e { R r = 4; string s = 2; } } message R { int32 amount = 1; }',
        ),
        *("E_0", "R", "S"),
    ),
    "json_sr": (
        Schema(
            "JSON",
            json.dumps(
                {
                    "properties": {
                        "e": {
                            "oneOf": [
                                {"type": "object", "properties": {"amount": {"type": "integer"}}},
                                {"type": "string"},
                            ]
                        }
                    }
                }
            ),
        ),
        *("E", "CONNECT_UNION_FIELD_0", "CONNECT_UNION_FIELD_1"),
    ),
}


@pytest.mark.parametrize("form", UNIONS)
def test_a_union_is_written_from_a_struct_with_one_field_set(registry, form):
    schema, column, nested, text = UNIONS[form]
    registry.register("s-value", schema)
    source = source_of(f"{column} STRUCT<{nested} STRUCT<amount INT>, {text} STRING>", f"value_format='{form}'")
    for value in ({nested: {"AMOUNT": 5}, text: None}, {nested: None, text: "x"}, None):
        assert [value] == value_codec(source).read(value_bytes(source, {column: value}, detected(source)))
    with pytest.raises(ValueError, match=r"2 of its fields are set|only one of"):
        value_bytes(source, {column: {nested: {"AMOUNT": 5}, text: "x"}}, detected(source))
