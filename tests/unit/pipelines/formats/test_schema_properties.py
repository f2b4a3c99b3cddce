"""The WITH properties that name a result's schema and choose how Protobuf holds NULL."""

import json

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from pipelines.formats import schemas
from pipelines.formats.protobuf.schema import file_of
from pipelines.formats.registry import key_codec, value_codec
from pipelines.metastore.script import created
from pipelines.sql import SqlError, parse_pipeline
from pipelines.sql.planner.create_source import define
from tests.support.sql_run import SqlRun, record

COLUMNS = "k STRING KEY, n INT, d DOUBLE, tags ARRAY<BIGINT>, m MAP<STRING, BOOLEAN>, home STRUCT<town STRING>"
SOURCE = f"CREATE STREAM s ({COLUMNS}) WITH (kafka_topic='s', value_format='json');"
FULL = {"n": 0, "d": 1.5, "tags": [0, -2], "m": {"a": False}, "home": {"town": ""}}


@pytest.fixture(autouse=True)
def registry():
    with schemas.using(memory := schemas.MemorySchemas()):
        yield memory


def copied(properties, *records):
    """The result stream, and its records."""
    sql = f"{SOURCE} CREATE STREAM o WITH (kafka_topic='o', {properties}) AS SELECT * FROM s;"
    return parse_pipeline(sql, pipeline="p").relations[-1], SqlRun(sql).messages(records)


@pytest.mark.parametrize("name", ["value_avro_schema_full_name", "value_schema_full_name"])
def test_an_avro_result_has_the_given_full_name(registry, name):
    result, (written,) = copied(f"value_format='avro', {name}='shop.Place'", record("a", **FULL))
    schema = json.loads(registry.latest("o-value").text)
    assert ("shop", "Place") == (schema["namespace"], schema["name"])
    assert {"TOWN": ""} == value_codec(result.source).read(written.value)[-1]


def test_a_protobuf_key_and_a_json_value_have_the_given_full_names(registry):
    names = "key_schema_full_name='shop.v1.Id', value_schema_full_name='shop.Place'"
    result, (written,) = copied(f"key_format='protobuf', value_format='json_sr', {names}", record("a", **FULL))
    assert "shop.v1.Id" == file_of(registry.latest("o-key"))[0].message_types_by_name["Id"].full_name
    assert "shop.Place" == json.loads(registry.latest("o-value").text)["title"]
    assert ["a"] == key_codec(result.source).read(written.key)


@pytest.mark.parametrize("form", ["protobuf", "protobuf_nosr"])
@pytest.mark.parametrize("representation", ["OPTIONAL", "wrapper"])
def test_null_differs_from_the_default_value(form, representation):
    given = ", ".join(f"{side}_protobuf_nullable_representation='{representation}'" for side in ("key", "value"))
    result, written = copied(f"format='{form}', {given}", record("", **FULL), record("b", home={}))
    # A query in the shell reads the stream through a statement that is printed from it.
    source = define(created(result)).source
    assert [[""], ["b"]] == [key_codec(source).read(each.key) for each in written]
    assert [[0, 1.5, [0, -2], [("a", False)], {"TOWN": ""}], [None, None, [], [], {"TOWN": None}]] == [
        value_codec(source).read(each.value) for each in written
    ]


def test_wrappers_are_googles_messages_in_googles_bytes(registry):
    _, (written,) = copied("value_format='protobuf', value_protobuf_nullable_representation='WRAPPER'", record(**FULL))
    described = file_of(registry.latest("o-value"))[0].message_types_by_name["ConnectDefault1"]
    message = GetMessageClass(described).FromString(written.value[6:])
    assert "google.protobuf.Int32Value" == described.fields[0].message_type.full_name
    assert {"N": 0, "D": 1.5, "TAGS": ["0", "-2"], "M": {"a": False}, "HOME": {"TOWN": ""}} == MessageToDict(message)
    assert written.value[6:] == message.SerializeToString()


def test_a_result_inherits_the_representation_with_the_format():
    sql = SOURCE.replace("'json'", "'protobuf_nosr', value_protobuf_nullable_representation='WRAPPER'")
    sql += "CREATE STREAM a AS SELECT * FROM s; CREATE STREAM b WITH (value_format='protobuf') AS SELECT * FROM s;"
    assert ["wrapper", ""] == [each.value_nullable for each in parse_pipeline(sql, pipeline="p").queries]


@pytest.mark.parametrize(
    ("properties", "message"),
    [
        ("value_schema_full_name='a.B'", "applies only to AVRO or JSON_SR or PROTOBUF, not JSON"),
        ("key_protobuf_nullable_representation='OPTIONAL'", "applies only to PROTOBUF or PROTOBUF_NOSR, not KAFKA"),
        ("format='protobuf', value_protobuf_nullable_representation='NULL'", "must be 'optional' or 'wrapper'"),
        ("format='avro', key_avro_schema_full_name='a..B'", "not the full name of a schema"),
        ("format='avro', value_schema_full_name='A', value_avro_schema_full_name='A'", "cannot be combined"),
    ],
)
def test_a_property_that_does_not_apply_is_rejected(properties, message):
    with pytest.raises(SqlError, match=message):
        copied(properties)
