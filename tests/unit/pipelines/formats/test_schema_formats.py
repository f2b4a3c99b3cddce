"""AVRO, PROTOBUF, PROTOBUF_NOSR and JSON_SR, with schemas in memory."""

import io
import json
import random
from datetime import UTC, datetime
from decimal import Decimal

import fastavro
import pyarrow as pa
import pytest

from pipelines.formats import schemas
from pipelines.formats.arrow_types import arrow_type
from pipelines.formats.encode import KeyEncoder, ValueEncoder, source_keys
from pipelines.formats.layout import Layout
from pipelines.formats.protobuf.schema import file_of
from pipelines.formats.registry import FORMATS
from pipelines.plan import Column, Source
from pipelines.plan.types import parse_type
from statestore.kafka.schema_registry import Schema
from tests.support.formats.samples import COLUMNS, damaged, decoded, rows

pytestmark = pytest.mark.usefixtures("compiled_blocks")
NAMES = ["avro", "json_sr", "protobuf", "protobuf_nosr"]


@pytest.fixture(autouse=True)
def registry():
    with schemas.using(memory := schemas.MemorySchemas()):
        yield memory


def codec_of(name, columns=None, **options):
    form = FORMATS[name]
    if isinstance(columns, dict):
        columns = [Column(field.upper(), field, type_) for field, type_ in columns.items()]
    held = [column for column in COLUMNS if form.rejects(parse_type(column.type)) is None]
    return form.codec_class(Layout(tuple(columns or held), topic="t", **options))


def without_holes(value):
    """Protobuf has no null elements, and no order of map entries."""
    if isinstance(value, dict):
        return {name: without_holes(part) for name, part in value.items()}
    if not isinstance(value, list):
        return value
    if value and isinstance(value[0], tuple):
        return sorted((key, without_holes(item)) for key, item in value if item is not None)
    return [without_holes(item) for item in value if item is not None]


def written(codec, seed, count):
    """Rows, and their records."""
    is_protobuf = "Protobuf" in type(codec).__name__
    some = rows(seed, codec.layout.columns, count + 1, nulls=0 if "Bare" in type(codec).__name__ else 0.1)
    if is_protobuf:
        some = [[without_holes(value) for value in row] for row in some]
    pairs = zip(zip(*some, strict=True), codec.layout.columns, strict=True)
    columns = [pa.array(values, arrow_type(column.type)).slice(1) for values, column in pairs]
    return some[1:], ValueEncoder(codec).encode(columns).to_pylist()


def compare(name, seed, count):
    dice, codec = random.Random(seed), codec_of(name)
    raws = [damaged(dice, raw) if dice.random() < 0.5 else raw for raw in written(codec, seed, count)[1]]
    found = zip(raws, decoded(codec, raws, alone=True), decoded(codec, raws), strict=True)
    different = [f"{raw}\n{alone}\n{together}" for raw, alone, together in found if alone != together]
    assert not different, different[0]


@pytest.mark.parametrize("name", NAMES)
def test_every_type_is_read_back(name):
    codec = codec_of(name)
    some, raws = written(codec, 1, 200)
    expected = [repr((*row, None)) for row in some]
    if name == "protobuf":
        # An absent repeated field is empty.
        assert [row.replace("[]", "None") for row in expected] == [
            r.replace("[]", "None") for r in decoded(codec, raws)
        ]
    else:
        assert expected == decoded(codec, raws)
    assert decoded(codec, raws, alone=True) == decoded(codec, raws)
    assert len(codec.read_block(pa.array(raws))[1]) < (200 if name == "json_sr" else 20)


@pytest.mark.parametrize("name", NAMES)
def test_a_damaged_record_decodes_in_a_block_as_it_does_alone(name):
    compare(name, 2, 600)


@pytest.mark.parametrize("name", NAMES[:3])
def test_the_registered_schema_gives_the_columns_back(name, registry):
    codec = codec_of(name)
    codec.header()
    inferred = codec.type_of(registry.latest("t-value"))
    assert [(c.name, c.type) for c in codec.layout.columns] == [
        (field, type_.spark) for field, type_ in zip(inferred.names, inferred.inner, strict=True)
    ]


@pytest.mark.parametrize("name", NAMES[:3])
def test_a_schema_id_is_part_of_the_output_key_only(name, registry):
    columns = (Column("A", "A", "string", key=True), Column("B", "B", "int", key=True))
    keys, parts = KeyEncoder(codec_of(name, columns, key=True)), [pa.array(["a", "b"]), pa.array([1, None], pa.int32())]
    stored, first = keys.stored(parts), keys.output(keys.stored(parts))
    assert ["a", 1] == keys.codec.read_stored(stored[0].as_py()) == keys.codec.read(first[0].as_py())
    assert None is first[1].as_py()
    wider = codec_of(name, (Column("C", "C", "int"), *columns), key=True).serialize([None, "a", 1])
    assert wider[:5] != first[0].as_py()[:5]
    identify = source_keys(Source("S", "t", "json", columns, key_format=name))
    assert [stored[0].as_py()] * 2 + [b"bad", None] == identify(
        pa.array([first[0].as_py(), wider, b"bad", None])
    ).to_pylist()


def avro_record(registry, schema, value, references=()):
    body = io.BytesIO()
    named = {}
    for _, other in references:
        fastavro.parse_schema(json.loads(other.text), named)
    fastavro.schemaless_writer(body, fastavro.parse_schema(schema, named), value)
    its_id = registry.register("t-value", Schema("AVRO", json.dumps(schema), references))
    return b"\0" + its_id.to_bytes(4, "big") + body.getvalue()


def record(name="R", **fields):
    return {"type": "record", "name": name, "fields": [{"name": n, "type": type_} for n, type_ in fields.items()]}


def test_a_topic_may_mix_avro_schemas(registry):
    micros = {"type": "long", "logicalType": "timestamp-micros"}
    money = {"type": "fixed", "name": "M", "size": 4, "logicalType": "decimal", "precision": 8, "scale": 1}
    colour = {"type": "enum", "name": "E", "symbols": ["RED", "GREEN"]}
    old = record(id="int", gone={"type": "map", "values": {"type": "array", "items": "string"}}, x="float", c=colour)
    new = record(c=["string", "null"], id="long", at=micros, raw=micros, m=money, x=["null", "int", "double"])
    moment = datetime(2024, 3, 5, 10, 20, 30, 123_456, UTC)
    raws = [
        avro_record(registry, old, {"id": 1, "gone": {"k": ["v"]}, "x": 0.5, "c": "GREEN"}),
        avro_record(registry, new, {"c": None, "id": 2**40, "at": moment, "raw": moment, "m": Decimal("-1.5"), "x": 3}),
        b'{"id":1}',
        b"\0\0\0\0\x63",
    ]
    types = {"id": "bigint", "x": "double", "c": "string", "at": "timestamp", "raw": "bigint", "m": "decimal(9,2)"}
    codec, nothing = codec_of("avro", types), (None,) * 6
    expected = [
        (1, 0.5, "GREEN", None, None, None, None),
        (2**40, 3.0, None, 1709634030123, 1709634030123456, Decimal("-1.50"), None),
        (*nothing, "the record does not start with a zero byte and a schema id; check the topic's format"),
        (*nothing, "the Schema Registry has no schema with id 99"),
    ]
    assert list(map(repr, expected)) * 20 == decoded(codec, raws * 20) == decoded(codec, raws * 20, alone=True)
    assert 40 == len(codec.read_block(pa.array(raws * 20))[1])


def test_avro_references_recursion_and_unions(registry):
    address = (("n.Address", Schema("AVRO", json.dumps(record("n.Address", city="string")))),)
    schema = record(home="n.Address", next=["null", "R"], any=["int", "string"])
    inner = {"home": {"city": "B"}, "next": None, "any": 1}
    raw = avro_record(registry, schema, {"home": {"city": "A"}, "next": inner, "any": "x"}, address)
    inferred = FORMATS["avro"].codec_class.type_of(registry.latest("t-value"))
    assert (
        "struct<`HOME`:struct<`CITY`:string>,`NEXT`:string,`ANY`:struct<`INT`:int,`STRING`:string>>" == inferred.spark
    )
    codec = codec_of("avro", {name: type_.spark for name, type_ in zip(inferred.names, inferred.inner, strict=True)})
    expected = ({"CITY": "A"}, json.dumps(inner, separators=(",", ":")), {"INT": None, "STRING": "x"}, None)
    assert [repr(expected)] * 20 == decoded(codec, [raw] * 20)


def test_an_avro_key_of_one_column_may_be_bare_or_a_record(registry):
    codec = codec_of("avro", {"id": "int"}, key=True, wrapped=False)
    raws = [avro_record(registry, "int", 7), avro_record(registry, record(id="int"), {"id": 7})] * 20
    assert ["(7, None)"] * 40 == decoded(codec, raws)


def test_an_avro_array_of_nothing_is_rejected(registry):
    raw = avro_record(registry, record(a={"type": "array", "items": "null"}), {"a": []})[:5] + b"\xfe" * 6 + b"\x01"
    with pytest.raises(ValueError, match="elements hold no data"):
        codec_of("avro", {"b": "int"}).read(raw)


PROTO = """syntax = "proto3"; package shop;
import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto"; import "address.proto";
message Order {
  enum State { NEW = 0; PAID = 1; }
  message Refund { sint32 id = 1; }
  uint32 id = 1; State state = 2; google.protobuf.Timestamp at = 3; google.protobuf.StringValue note = 4;
  map<int32, float> sizes = 5; Address home = 6; oneof paid { string card = 7; string voucher = 8; }
}"""


def test_protobuf_source_text_with_references_and_several_messages(registry):
    from google.protobuf.message_factory import GetMessageClass

    address = Schema("PROTOBUF", 'syntax = "proto3"; package shop; message Address { string city = 1; }')
    schema = Schema("PROTOBUF", PROTO, (("address.proto", address),))
    header = b"\0" + registry.register("t-value", schema).to_bytes(4, "big")
    order = GetMessageClass(file_of(schema)[0].message_types_by_name["Order"])
    full = order(
        id=1, state=1, at={"seconds": -2, "nanos": 5_999_999}, note={"value": ""}, sizes={2: 0.5, 1: 1}, card="c"
    )
    raws = [b"\0" + full.SerializeToString(), b"\0\x10\x07", b"\x04\0\0" + order.Refund(id=-3).SerializeToString()]
    inferred = FORMATS["protobuf"].codec_class.type_of(schema)
    assert [
        "struct<`CARD`:string,`VOUCHER`:string>",
        "bigint",
        "string",
        "timestamp",
        "string",
        "map<int,double>",
        "struct<`CITY`:string>",
    ] == [type_.spark for type_ in inferred.inner]
    codec = codec_of(
        "protobuf", {name: type_.spark for name, type_ in zip(inferred.names, inferred.inner, strict=True)}
    )
    expected = [
        ({"CARD": "c", "VOUCHER": None}, 1, "PAID", -1995, "", [(1, 1.0), (2, 0.5)], None, None),
        (None, 0, "7", None, None, [], None, None),
        (None, -3, *[None] * 6),
    ]
    raws = [header + raw for raw in raws]
    assert list(map(repr, expected)) == decoded(codec, raws, alone=True) == decoded(codec, raws)


def test_protobuf_rejects_a_null_element():
    with pytest.raises(ValueError, match="cannot hold a NULL inside ARRAY<INTEGER>"):
        codec_of("protobuf", {"a": "array<int>"}).write([[1, None]])


def test_a_json_schema_gives_columns():
    document = {
        "type": "object",
        "definitions": {"tag": {"type": ["string", "null"]}},
        "properties": {
            "id": {"type": "integer"},
            "tags": {"type": "array", "items": {"$ref": "#/definitions/tag"}},
            "price": {"anyOf": [{"type": "integer"}, {"type": "number"}, {"type": "null"}]},
            "parent": {"$ref": "#"},
            "home": {"$ref": "address.json"},
        },
    }
    address = Schema("JSON", '{"type":"object","additionalProperties":{"type":"boolean"}}')
    inferred = FORMATS["json_sr"].codec_class.type_of(
        Schema("JSON", json.dumps(document), (("address.json", address),))
    )
    assert ["bigint", "array<string>", "double", "string", "map<string,boolean>"] == [t.spark for t in inferred.inner]


def test_avro_does_not_read_outside_a_record_after_a_padded_negative_count():
    codec = codec_of("avro", {"a": "array<double>"}, wrapped=False)
    reader = codec.body_reader(Schema("AVRO", '{"type": "array", "items": "double"}'))
    # Read from the byte before it, this record would be a list of one number.
    raws = pa.array([b"\x81\x00" + bytes(7), *[b"\x00"] * 100])
    _, offsets, data = raws.buffers()
    data = pa.py_buffer(b"\x10" + data.to_pybytes()).slice(1)
    _, undecided = reader.read_block(pa.Array.from_buffers(pa.binary(), len(raws), [None, offsets, data]))
    assert [0] == undecided.tolist()
