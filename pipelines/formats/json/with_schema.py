"""The JSON_SR format: JSON behind a schema id. Reading needs no schema, so records are not validated against it."""

from __future__ import annotations

import json
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from pipelines.formats.base import Row, widest
from pipelines.formats.framing import HEADER_SIZE, bodies_of, header_of, schema_id, schema_ids
from pipelines.formats.json.codec import JsonCodec
from pipelines.plan import types as t
from pipelines.plan.types import SqlType
from statestore.kafka.schema_registry import JSON, Schema

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pipelines.formats.base import Block

# Kafka Connect marks the types that JSON Schema lacks with a title, a `connect.type` or both.
_CONNECT = "org.apache.kafka.connect.data."
_SCALARS: dict[str, dict[str, Any]] = {
    "boolean": {"type": "boolean"},
    "int": {"type": "integer", "connect.type": "int32"},
    "bigint": {"type": "integer", "connect.type": "int64"},
    "double": {"type": "number", "connect.type": "float64"},
    "string": {"type": "string"},
    "bytes": {"type": "string", "connect.type": "bytes"},
    "timestamp": {"type": "integer", "connect.type": "int64", "title": f"{_CONNECT}Timestamp"},
    "date": {"type": "integer", "connect.type": "int32", "title": f"{_CONNECT}Date"},
    "time": {"type": "integer", "connect.type": "int32", "title": f"{_CONNECT}Time"},
}
_TITLES = {_SCALARS[kind]["title"]: SqlType(kind) for kind in ("timestamp", "date", "time")}
_CONNECT_TYPES = {"int8": t.INT, "int16": t.INT, "int32": t.INT, "bytes": t.BYTES}
_PLAIN = {"boolean": t.BOOLEAN, "integer": t.BIGINT, "number": t.DOUBLE}
_PRECISION = "connect.decimal.precision"


class JsonSchemaCodec(JsonCodec):
    """See the head of this module."""

    def read(self, raw: bytes) -> Row:
        schema_id(raw)
        return super().read(raw[HEADER_SIZE:])

    def read_stored(self, body: bytes) -> Row:
        return super().read(body)

    def read_block(self, raws: pa.BinaryArray) -> Block | None:
        block = super().read_block(bodies_of(raws))
        return None if block is None else (block[0], np.union1d(block[1], np.flatnonzero(schema_ids(raws) < 0)))

    def header(self) -> bytes:
        return header_of(self.layout, self._schema)

    @cached_property
    def _schema(self) -> Schema:
        return self.own_schema()

    def own_schema(self) -> Schema:
        title = {"title": self.layout.schema_name} if self.layout.schema_name else {}
        document = {"$schema": "http://json-schema.org/draft-07/schema#", **title, **_schema_of(self.root)}
        return Schema(JSON, json.dumps(document, separators=(",", ":")))

    @property
    def matches_spark(self) -> bool:
        return True

    def spark_expression(self, expressions: Sequence[str]) -> None:
        return None

    def from_json(self, text: str) -> bytes:
        return self.header() + text.encode()

    def to_json(self, raw: bytes) -> str:
        schema_id(raw)
        return raw[HEADER_SIZE:].decode()

    @classmethod
    def type_of(cls, schema: Schema) -> SqlType:
        documents = {name: json.loads(other.text) for name, other in schema.imported().items()}
        root = json.loads(schema.text)
        return _type_of(root, root, documents, ())


def _schema_of(type_: SqlType) -> dict[str, Any]:
    inner = [{"oneOf": [{"type": "null"}, _schema_of(each)]} for each in type_.inner]
    match type_.kind:
        case "struct":
            fields = {name: {"connect.index": at, **inner[at]} for at, name in enumerate(type_.names)}
            # With a closed object, the registry accepts a later version that adds a column.
            return {"type": "object", "properties": fields, "additionalProperties": False}
        case "array":
            return {"type": "array", "items": inner[0]}
        case "map":
            return {"type": "object", "connect.type": "map", "additionalProperties": inner[1]}
        case "decimal":
            parameters = {"scale": str(type_.scale), _PRECISION: str(type_.precision)}
            marks = {"title": f"{_CONNECT}Decimal", "connect.type": "bytes", "connect.parameters": parameters}
            return {"type": "number", **marks}
    return _SCALARS[type_.kind]


def _type_of(schema: Any, document: Any, documents: dict[str, Any], open_: tuple[int, ...]) -> SqlType:
    """The type of a part of a document. What SQL has no type for is a STRING, which takes any JSON."""
    if not isinstance(schema, dict) or id(schema) in open_:
        return t.STRING

    def inner(part: Any, within: Any = document) -> SqlType:
        return _type_of(part, within, documents, (*open_, id(schema)))

    if "$ref" in schema:
        name, _, pointer = schema["$ref"].partition("#")
        target = within = documents.get(name) if name else document
        for step in pointer.split("/")[1:]:
            target = target.get(step.replace("~1", "/").replace("~0", "~")) if isinstance(target, dict) else None
        return inner(target, within)
    choices = [*schema.get("oneOf", ()), *schema.get("anyOf", ()), *schema.get("allOf", ())]
    kind = schema.get("type", "object" if "properties" in schema else None)
    if isinstance(kind, list):
        choices = [{**schema, "type": each} for each in kind]
    if choices and not isinstance(kind, str):
        return widest([inner(each) for each in choices if not (isinstance(each, dict) and each.get("type") == "null")])
    if kind == "array":
        return t.array_of(inner(schema.get("items")))
    if kind == "object" and schema.get("properties"):
        fields = sorted(schema["properties"].items(), key=lambda pair: _index(pair[1]))
        return SqlType(
            "struct", inner=tuple(inner(part) for _, part in fields), names=tuple(n.upper() for n, _ in fields)
        )
    if kind == "object":
        return t.map_of(t.STRING, inner(schema.get("additionalProperties")))
    if schema.get("title") == f"{_CONNECT}Decimal":
        parameters = schema.get("connect.parameters", {})
        precision = min(t.PRECISION_MAX, int(parameters.get(_PRECISION, t.PRECISION_MAX)))
        return SqlType("decimal", precision, int(parameters.get("scale", 0)))
    marked = _TITLES.get(schema.get("title")) or _CONNECT_TYPES.get(schema.get("connect.type", ""))
    return marked or _PLAIN.get(kind or "", t.STRING)


def _index(field: Any) -> int:
    return int(field.get("connect.index", 0)) if isinstance(field, dict) else 0
