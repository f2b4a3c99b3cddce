"""Reading what Kafka Connect, Debezium and ksqlDB write. The samples come from the Java serializers."""

import io
import json
import math
from dataclasses import replace
from decimal import Decimal

import fastavro
import pytest
from google.protobuf.message_factory import GetMessageClass

from pipelines.formats.protobuf.schema import file_of
from pipelines.formats.registry import as_result, conforming, key_codec, value_codec
from pipelines.plan.conventions import Conventions
from statestore.kafka.schema_registry import Schema
from tests.support.formats.connectors.records import EVENTS, SAMPLES, avro, header, orders, read, source, types

pytestmark = pytest.mark.usefixtures("compiled_blocks", "memory_schemas")
AT, DAY, CLOCK = 1709634030123, 19787, 37230123
WITH_SCHEMA = ["avro", "envelope", "json_sr"]


def json_schema_of(schema):
    """Connect's schema as Confluent's JsonSchemaConverter registers it, which Maven Central does not have."""
    kind = schema["type"]
    if kind == "struct":
        fields = {each["field"]: json_schema_of(each) | {"connect.index": n} for n, each in enumerate(schema["fields"])}
        found = {"type": "object", "properties": fields}
    elif kind == "map" and schema["keys"] == {"type": "string", "optional": False}:
        found = {"type": "object", "connect.type": "map", "additionalProperties": json_schema_of(schema["values"])}
    elif kind == "map":
        entry = {"key": json_schema_of(schema["keys"]), "value": json_schema_of(schema["values"])}
        found = {"type": "array", "connect.type": "map", "items": {"type": "object", "properties": entry}}
    elif kind == "array":
        found = {"type": "array", "items": json_schema_of(schema["items"])}
    else:
        plain = "integer" if "int" in kind else "number" if kind == "double" or "parameters" in schema else "string"
        found = {"type": plain} | ({} if kind == "string" else {"connect.type": kind.replace("double", "float64")})
    found |= {
        ours: schema[name] for name, ours in (("name", "title"), ("parameters", "connect.parameters")) if name in schema
    }
    return {"oneOf": [{"type": "null"}, found]} if schema["optional"] else found


def connect_records(converter, name="row"):
    """The format, and the sample as this converter writes it."""
    if converter == "avro":
        return "avro", avro(name, f"t-{'key' if name == 'key' else 'value'}")
    if converter != "json_sr":
        return "json", [SAMPLES[f"{name}.{converter}"].encode()]
    value = json.loads(SAMPLES[f"{name}.json"])
    for field in value.keys() & {"stock", "by_number"}:
        value[field] = [{"key": key, "value": item} for key, item in dict(value[field]).items()]
    schema = json_schema_of(json.loads(SAMPLES[f"{name}.envelope"])["schema"])
    return "json_sr", [header("JSON", schema) + json.dumps(value).encode()]


def row(converter, columns, **options):
    form, raws = connect_records(converter)
    (found,) = read(source(form, columns), raws, **options)
    return found if isinstance(found, str) else list(found.values())


def written(schema, *values, subject="t-value"):
    bodies = [io.BytesIO() for _ in values]
    for body, value in zip(bodies, values, strict=True):
        fastavro.schemaless_writer(body, schema, value)
    start = header("AVRO", schema, subject)
    return [start + body.getvalue() for body in bodies]


def record(name="R", **fields):
    listed = [{"name": n, **(f if isinstance(f, dict) and "default" in f else {"type": f})} for n, f in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def messages(text, *values, name="M"):
    message = GetMessageClass(file_of(Schema("PROTOBUF", text))[0].message_types_by_name[name])
    return [header("PROTOBUF", text) + b"\0" + message(**each).SerializeToString() for each in values]


class TestTimes:
    @pytest.mark.parametrize("converter", WITH_SCHEMA)
    def test_debeziums_times_are_read_in_their_units(self, converter):
        columns = (
            "millis TIMESTAMP, micros TIMESTAMP, nanos TIMESTAMP, connect_at TIMESTAMP, days DATE, "
            "connect_day DATE, micro_time TIME, nano_time TIME, connect_time TIME, history ARRAY<TIMESTAMP>"
        )
        assert [*[AT] * 4, DAY, DAY, *[CLOCK] * 3, [-1, 1]] == row(converter, columns, compiled=True)

    @pytest.mark.parametrize("converter", WITH_SCHEMA)
    def test_a_time_converts_to_another_kind_of_column(self, converter):
        columns = "micros DATE, days TIMESTAMP, nanos BIGINT, zoned TIMESTAMP, zoned_time TIME"
        assert [DAY, DAY * 86_400_000, 1709634030123456789, AT, CLOCK] == row(converter, columns)

    @pytest.mark.parametrize(
        ("type_", "text", "expected"),
        [
            ("TIMESTAMP", "infinity", 9223372036825200000),
            ("TIMESTAMP", "+10000-01-01T00:00:00Z", 253402300800000),
            ("TIMESTAMP", "0000-12-31T00:00:00Z", -62135596800000 - 86_400_000),
            ("DATE", "2024-03-05Z", DAY),
            ("TIME", "01:00:00+02:00", 23 * 3_600_000),
        ],
    )
    def test_every_text_of_debeziums_zoned_types_is_read(self, type_, text, expected):
        assert [{"A": expected}] == read(source("json", f"a {type_}"), [json.dumps({"a": text}).encode()])

    def test_an_incomplete_protobuf_date_fails_only_a_date_column(self):
        text = (
            'syntax = "proto3"; import "google/type/date.proto"; message M { int32 id = 1; google.type.Date day = 2; }'
        )
        raws = messages(text, {"id": 1, "day": {"month": 3, "day": 5}}, {"id": 2, "day": {}})
        assert [{"ID": 1}, {"ID": 2}] == read(source("protobuf", "id INT"), raws)
        assert {"DAY": {"MONTH": 3}} == read(source("protobuf", "day STRUCT<month INT>"), raws)[0]
        reason, empty = read(source("protobuf", "day DATE"), raws)
        assert "STRUCT<year INT" in reason and {"DAY": None} == empty


class TestDecimals:
    @pytest.mark.parametrize("converter", WITH_SCHEMA)
    def test_connects_decimal_is_read_with_the_scale_of_its_schema(self, converter):
        expected = [Decimal("-19.900"), Decimal("-26588.24")]
        assert expected == row(converter, "price DECIMAL(10, 3), lookalike DECIMAL(38, 2)", compiled=True)
        assert [-19.9, b"\xd7\x6d\xf8"] == row(converter, "price DOUBLE, lookalike BYTES")

    @pytest.mark.parametrize("converter", [*WITH_SCHEMA, "json"])
    def test_a_variable_scale_decimal_is_its_number(self, converter):
        assert [Decimal("12.3450")] == row(converter, "amount DECIMAL(12, 4)", compiled=converter == "avro")
        assert [Decimal("12.345")] == row(converter, "amount DECIMAL(38, 10)")
        assert [12.345] == row(converter, "amount DOUBLE")
        assert "does not fit DECIMAL(12, 2)" in row(converter, "amount DECIMAL(12, 2)")

    def test_base64_of_unknown_scale_is_a_dead_letter_that_names_the_setting(self):
        assert "decimal.handling.mode" in row("json", "price DECIMAL(10, 2)")

    def test_a_numeric_decimal_in_json_sr_is_compiled_too(self):
        start = connect_records("json_sr")[1][0][:5]
        found = read(
            source("json_sr", "price DECIMAL(6, 2)"), [start + b'{"price":1234}', start + b"{}"], compiled=True
        )
        assert [{"PRICE": 1234}, {"PRICE": None}] == found

    def test_digits_in_a_test_file_are_not_read_as_base64(self):
        codec = value_codec(source("json_sr", "price DECIMAL(6, 2)"))
        assert [1234] == codec.read(codec.from_json('{"price":"1234"}'))


class TestMaps:
    @pytest.mark.parametrize("converter", [*WITH_SCHEMA, "json"])
    def test_an_array_of_entries_is_a_map(self, converter):
        columns = "stock MAP<STRING, INT>, plain_map MAP<STRING, INT>"
        assert [[("a", 1), ("b", None)], [("a", 1)]] == row(converter, columns, compiled=converter == "avro")
        assert [[("1", "one")]] == row(converter, "by_number MAP<STRING, STRING>")

    def test_a_repeated_protobuf_entry_is_a_map(self):
        found = source("protobuf", values=(raws := orders()))
        assert "map<string,int>" == types(found)["STOCK"]
        assert [[("b", 2), ("a", 0)], [], []] == [each["STOCK"] for each in read(found, raws, compiled=True)]

    def test_the_last_of_repeated_keys_counts_and_a_null_key_is_a_dead_letter(self):
        entries = {"type": "array", "items": record("E", key=["null", "string"], value="int")}
        values = ({"m": [{"key": key, "value": n} for n, key in enumerate(keys)]} for keys in ("aa", [None]))
        repeated, null = read(source("avro", "m MAP<STRING, INT>"), written(record(m=entries), *values))
        assert {"M": [("a", 1)]} == repeated and "map key is null" in null

    def test_schema_text_as_confluents_registry_prints_it(self):
        entry = "message SizesEntry { option map_entry = true; string key = 1; int64 value = 2; }"
        text = EVENTS.replace("map<string, int64> sizes", f"{entry}\n  repeated .shop.Order.SizesEntry sizes")
        raws = orders(text=text.replace("int32 id = 1;", 'int32 id = 1 [default = 3, json_name = "i"];'))
        found = source("protobuf", values=raws)
        assert [("s", -1)] == read(found, raws, compiled=True)[0]["SIZES"]
        assert "cannot be used" in read(found, raws, edition=0)[0]


class TestUnions:
    def test_the_branch_of_an_avro_union_is_visible(self):
        raws, five = avro("union"), {"AMOUNT": 5}
        expected = [{"OPENED": five, "REFUNDED": None}, {"OPENED": None, "REFUNDED": five}, None]
        declared = "what STRUCT<opened STRUCT<amount INT>, refunded STRUCT<amount INT>>"
        for found in (source("avro"), source("avro", declared)):
            assert expected == [each["WHAT"] for each in read(found, raws, compiled=True)]
        extras = [{k: v for k, v in each["EXTRA"].items() if v} for each in read(source("avro"), raws)]
        assert [{"INT": 1}, {"LONG": 1}, {"ARRAY": [1]}] == extras

    def test_a_union_may_be_declared_as_what_its_branches_share(self):
        found = read(source("avro", "what STRUCT<amount INT>, extra STRING"), avro("union"))
        assert [({"AMOUNT": 5}, "1"), ({"AMOUNT": 5}, "1"), (None, "[1]")] == [tuple(each.values()) for each in found]

    def test_a_topic_of_several_record_types_has_a_column_for_each(self):
        opened, closed = record("a.Event", n="int"), record("b.Event", n="int")
        alone = written(closed, {"n": 2}, subject="b.Event")
        raws = written([opened, closed], ("a.Event", {"n": 1})) + alone
        expected = [{"A_EVENT": {"N": 1}, "B_EVENT": None}, {"A_EVENT": None, "B_EVENT": {"N": 2}}]
        assert expected == read(source("avro"), raws, compiled=True)

    def test_a_field_named_like_its_record_is_not_a_union_branch(self):
        raws = written(record("Home", home=record("Place", city="string")), {"home": {"city": "Ulm"}})
        assert [{"HOME": {"CITY": "Ulm"}}] == read(source("avro"), raws)

    def test_a_oneof_is_a_struct_as_in_ksqldb_or_its_members(self):
        raws, unset = orders(), {"CARD": None, "VOUCHER": None, "POINTS": None}
        expected = [unset | {"CARD": {"NUMBER": "42"}}, unset | {"POINTS": 0}, None]
        assert expected == [each["PAID_0"] for each in read(source("protobuf", values=raws), raws, compiled=True)]
        found = read(source("protobuf", "paid STRUCT<points INT>, points INT"), raws, compiled=True)
        assert [({"POINTS": None}, None), ({"POINTS": 0}, 0), (None, None)] == [tuple(e.values()) for e in found]

    def test_the_branch_of_a_json_schemas_one_of_is_visible(self):
        shapes = [{"type": "object", "properties": {name: {"type": "integer"}}} for name in ("radius", "side")]
        start = header("JSON", {"properties": {"a": {"oneOf": [{"type": "null"}, {"type": "string"}, *shapes]}}})
        raws = [start + each for each in (b'{"a":"dot"}', b'{"a":{"side":2}}', b'{"a":null}')]
        found = [each["A"] and list(each["A"].values()) for each in read(source("json_sr"), raws)]
        assert [["dot", None, None], [None, None, {"SIDE": 2}], None] == found
        declared = source("json_sr", "a STRUCT<`io.confluent.connect.json.OneOf.field.0` STRING>")
        assert ["dot"] == list(read(declared, raws)[0]["A"].values())


class TestDefaults:
    def test_an_old_avro_record_is_read_as_avros_own_reader_resolves_it(self):
        raws = avro("old") + avro("newer")
        old, resolved = read(source("avro"), raws, compiled=True)
        assert resolved == old
        assert ("basic", "Ulm", [{"NAME": "Rex", "LEGS": 4}]) == (old["TIER"], old["CITY"], old["PETS"])

    def test_the_defaults_are_those_of_the_time_of_the_deploy(self):
        raws = written(record(id="int"), {"id": 1})
        written(record(id="int", tier={"type": "string", "default": "basic"}))
        deployed = source("avro", "tier STRING")
        written(record(id="int", tier={"type": "string", "default": "gold"}))
        assert [{"TIER": "basic"}] == read(deployed, raws)
        assert deployed == source("avro", "tier STRING", deployed=[deployed])
        assert [{"TIER": "gold"}] == read(source("avro", "tier STRING", deployed=[deployed], replaces=True), raws)

    def test_a_default_has_its_fields_logical_type_and_replaces_no_null(self):
        money = {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}
        micros = {"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"}
        raws = written(record(n=["null", "int"]), {"n": None})
        fields = {"n": (["int", "null"], 1), "m": (money, "\u00ff"), "at": (micros, 5_000), "bad": ("int", "x")}
        header("AVRO", record(**{name: {"type": type_, "default": value} for name, (type_, value) in fields.items()}))
        found = source("avro", "n INT, m DECIMAL(30, 2), `at` TIMESTAMP, bad INT")
        assert [{"N": None, "M": Decimal("-0.01"), "at": 5, "BAD": None}] == read(found, raws, compiled=True)

    def test_a_json_schemas_default_fills_a_missing_property(self):
        pet = {"properties": {"legs": {"type": "integer", "default": 4}}}
        start = header("JSON", {"properties": {"pets": {"type": "array", "items": pet}}})
        raws = [start + b'{"pets":[{"legs":null},{"legs":2}]}', start + b'{"pets":[{}]}']
        assert [[None, 2], [4]] == [[pet["LEGS"] for pet in each["PETS"]] for each in read(source("json_sr"), raws)]

    def test_a_proto2_default_fills_an_absent_field(self):
        text = """syntax = "proto2"; enum E { A = 1; B = 2; }
        message M { optional int32 n = 1 [default = 5]; optional E e = 2 [default = B]; optional int32 none = 3; }"""
        raws = messages(text, {}, {"n": 0, "e": 1})
        expected = [{"N": 5, "E": "B", "NONE": None}, {"N": 0, "E": "A", "NONE": None}]
        assert expected == read(source("protobuf"), raws, compiled=True)


class TestValues:
    @pytest.mark.parametrize("converter", ["avro", "json_sr"])
    def test_a_debezium_row_is_inferred_as_in_ksqldb_and_read(self, converter):
        form, raws = connect_records(converter)
        found = source(form)
        expected = {
            "TINY": ("int", -128),
            "BIG": ("bigint", -(2**63)),
            "RATIO": ("double", -math.inf),
            "BLOB": ("bytes", b"\0\xff"),
            "PRICE": ("decimal(10,2)", Decimal("-19.90")),
            "MICROS": ("bigint", 1709634030123456),
            "DAYS": ("int", DAY),
            "CONNECT_AT": ("timestamp", AT),
            "AMOUNT": ("struct<SCALE:int,VALUE:bytes>", {"SCALE": 3, "VALUE": b"09"}),
            "STOCK": ("map<string,int>", [("a", 1), ("b", None)]),
            "BY_NUMBER": ("array<struct<KEY:int,VALUE:string>>", [{"KEY": 1, "VALUE": "one"}]),
        }
        (values,) = read(found, raws, compiled=converter == "avro")
        assert expected == {name: (types(found)[name], values[name]) for name in expected}

    def test_unsigned_protobuf_numbers_of_every_size(self):
        raws = orders()
        assert {"HASH": -1, "COUNT": 2**32 - 1} == read(
            source("protobuf", "hash BIGINT, count BIGINT"), raws, compiled=True
        )[0]
        assert {"HASH": 2**64 - 1} == read(source("protobuf", "hash DECIMAL(20, 0)"), raws, compiled=True)[0]

    def test_a_well_known_message_may_be_declared_as_a_struct(self):
        found = source("protobuf", "note STRUCT<value STRING>, `at` STRUCT<seconds BIGINT>")
        assert {"NOTE": {"VALUE": "n"}, "at": {"SECONDS": -62135596800}} == read(found, orders())[0]
        assert {"at": -719162} == read(source("protobuf", "`at` DATE"), orders(), compiled=True)[0]

    @pytest.mark.parametrize("converter", [*WITH_SCHEMA, "json"])
    def test_a_key_of_one_column_may_be_an_object(self, converter):
        form, raws = connect_records(converter, "key")
        assert [{"ID": 7}] == read(source(form, "id INT KEY, n INT"), raws, key=True)

    def test_an_envelope_may_be_declared_as_in_ksqldb_and_mix_with_plain_json(self):
        columns = "payload STRUCT<price DECIMAL(10, 2), micros TIMESTAMP>"
        assert [{"PRICE": Decimal("-19.90"), "MICROS": AT}] == row("envelope", columns, compiled=True)
        raws = [SAMPLES[name].encode() for name in ("row.envelope", "key.envelope", "key.json")]
        raws += [b'{"schema":{"type":"mine"},"payload":{"id":1},"id":7}']
        assert [{"ID": 7}] * 4 == read(source("json", "id INT"), raws)

    @pytest.mark.parametrize("content", [b"", b"\x02a", b"\xff" * 200])
    def test_bare_avro_bytes_have_no_length(self, content):
        found = source("avro", "k BYTES KEY, n INT")
        assert [{"K": content}] == read(found, [header("AVRO", '"bytes"', "t-key") + content], key=True)
        raw = key_codec(found).serialize([content])
        others = Conventions(key_header=header("AVRO", '"bytes"', "t-key").hex())
        assert content == conforming(key_codec(found), others).write([content])
        assert (content, [content]) == (raw[5:], key_codec(found).read(raw))

    def test_a_bare_avro_decimal_of_connect_has_no_length(self):
        schema = json.loads(SAMPLES["row.avro"]["schema"])["fields"][6]["type"]
        found, raw = source("avro", "k DECIMAL(9, 2) KEY, n INT"), header("AVRO", schema, "t-key") + b"\x02\x05"
        assert [{"K": Decimal("5.17")}] == read(found, [raw], key=True)
        assert b"\x02\x05" == key_codec(found).serialize([Decimal("5.17")])[5:]


class TestEarlierDeployments:
    """A query of edition 0 keeps its keys and its dead letters, so that a retried batch routes every row as before."""

    def test_values_are_read_as_before(self):
        assert [1709634030123456] == row("avro", "micros TIMESTAMP", edition=0)
        assert [None] == row("envelope", "id INT", edition=0)
        assert "list is no MAP" in row("avro", "stock MAP<STRING, INT>", edition=0)
        assert "dict is no number" in row("json", "amount DECIMAL(12, 4)", edition=0)
        assert [1234] == row("json_sr", "lookalike DECIMAL(10, 2)", edition=0)
        assert "too large" in read(source("protobuf", "hash BIGINT"), orders(), edition=0)[0]

    def test_bare_bytes_keep_their_length_and_a_result_of_either_edition_is_read(self):
        new = source("avro", "k BYTES KEY, n INT")
        raws = [key_codec(each).serialize([b"a"]) for each in (replace(new, edition=0), new)]
        assert [b"\x02a", b"a"] == [raw[5:] for raw in raws]
        assert [{"K": b"a"}] * 2 == read(as_result(new), raws, key=True)
