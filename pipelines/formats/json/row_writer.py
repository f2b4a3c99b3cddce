"""Writes single values as JSON in the format of result records, which is that of Spark's `to_json`.

A decimal is a number with all its digits, and bytes are base64. Non-finite doubles are the strings "NaN", "Infinity"
and "-Infinity".
"""

import json
import math
from base64 import b64encode
from collections.abc import Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pipelines.formats.layout import Layout, Row
    from pipelines.plan.types import SqlType

# `json.dumps` with these options would make one for each value.
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False)


def dump(value: Any) -> str:
    """The value as JSON, without escaping non-ASCII characters.

    Raises `TypeError` for a value that JSON cannot represent.
    """
    match value:
        case str():
            return _ENCODER.encode(value)
        case int() if type(value) is int:
            return str(value)
        case Decimal():
            return f"{value:f}"
        case bytes():
            return f'"{b64encode(value).decode()}"'
        case float() if math.isnan(value):
            return '"NaN"'
        case float() if math.isinf(value):
            return '"Infinity"' if value > 0 else '"-Infinity"'
        case dict():
            return "{" + ",".join(f"{dump(str(name))}:{dump(part)}" for name, part in value.items()) + "}"
        case list() | tuple():
            return "[" + ",".join(map(dump, value)) + "]"
    return _ENCODER.encode(value)


def document_of(row: Row, layout: Layout, types: Sequence[SqlType]) -> Any:
    """Convert a row for JSON output: to a dictionary of its columns, or its only column if it is not wrapped."""
    values = [_with_objects(value, type_) for value, type_ in zip(row, types, strict=True)]
    if not layout.wrapped:
        return values[0] if values else None
    return {column.field: value for column, value in zip(layout.columns, values, strict=True)}


def _with_objects(value: Any, type_: SqlType) -> Any:
    """Convert each MAP within a SQL value from a list of (key, value) pairs to a dictionary, for JSON output."""
    if value is None or not type_.is_nested:
        return value
    if type_.kind == "array":
        return [_with_objects(item, type_.inner[0]) for item in value]
    if type_.kind == "map":
        return {key: _with_objects(item, type_.inner[1]) for key, item in value}
    return {name: _with_objects(value[name], inner) for name, inner in zip(type_.names, type_.inner, strict=True)}
