"""Serializes arrays, maps and structs in a state as lossless JSON without field names.

array     [item, …]
map       [[key, value], …]
struct    [field, …] in the type's order
decimal   a string
double    Python's `repr`, including NaN and Infinity
bytes     base64
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

Convert = Callable[[Any], Any]


def to_bytes(array: pa.Array) -> pa.BinaryArray:
    """Serialize each array, map or struct value to JSON bytes. Nulls stay null."""
    return pc.if_else(array.is_valid(), _texts(array), None).cast(pa.binary())


def from_bytes(array: pa.BinaryArray, kind: pa.DataType) -> pa.Array:
    """Parse JSON bytes back into arrays, maps or structs of the Arrow type `kind`. Null and empty input become null."""
    values = json.loads(b"[%b]" % b",".join([text or b"null" for text in array.to_pylist()]))
    return pa.array(map(_known(_value(kind)), values), kind, size=len(array))


def _texts(array: pa.Array) -> pa.StringArray:
    """Each value's JSON text, as `json.dumps` writes it. The texts of containers are assembled a column at a time."""
    kind = array.type
    if not len(array):
        return pa.array([], pa.string())
    if pa.types.is_struct(kind):
        fields = [_texts(field) for field in array.flatten()]
        inner = pc.if_else(array.is_valid(), pc.binary_join_element_wise(*fields, ", ") if fields else "", None)
    elif pa.types.is_nested(kind):
        offsets = array.offsets.to_numpy()
        items = _texts(array.values.slice(offsets[0], offsets[-1] - offsets[0]))
        lists = pa.ListArray.from_arrays(pa.array(offsets - offsets[0], pa.int32()), items, mask=array.is_null())
        inner = pc.binary_join(lists, ", ")
    else:
        # JSON escapes a line break within a value, so it can separate them.
        text = json.dumps(array.to_pylist(), separators=("\n", ""), default=_as_text)
        return pa.array(text[1:-1].split("\n"), pa.string())
    return pc.binary_join_element_wise("[", inner, "]", "").fill_null("null")


def _as_text(value: object) -> str:
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if isinstance(value, Decimal):
        return str(value)
    raise TypeError(f"a {type(value).__name__} has no JSON form")


def _value(kind: pa.DataType) -> Convert:
    """A function that converts the JSON form back to a Python value of this type."""
    if pa.types.is_list(kind):
        item = _known(_value(kind.value_type))
        return lambda values: [item(value) for value in values]
    if pa.types.is_map(kind):
        key, item = _value(kind.key_type), _known(_value(kind.item_type))
        return lambda pairs: [(key(name), item(value)) for name, value in pairs]
    if pa.types.is_struct(kind):
        fields = [(field.name, _known(_value(field.type))) for field in kind]
        return lambda values: {name: convert(value) for (name, convert), value in zip(fields, values, strict=True)}
    if pa.types.is_decimal(kind):
        return Decimal
    return b64decode if pa.types.is_binary(kind) else lambda value: value


def _known(convert: Convert) -> Convert:
    return lambda value: None if value is None else convert(value)
