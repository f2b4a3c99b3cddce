"""The key and value of a single record, in the formats of a source.

`given` has values by column name as JSON would: times are numbers, and bytes are base64.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pipelines.formats.base import Codec
from pipelines.formats.registry import key_codec, value_codec
from pipelines.formats.row_decoder import fitted
from pipelines.plan import Source


def key_bytes(source: Source, given: Mapping[str, Any]) -> bytes | None:
    """The key; None if there is no key column, or all of them are null."""
    codec = key_codec(source)
    return _serialized(codec, given) if any(given.get(each.name) is not None for each in codec.layout.columns) else None


def value_bytes(source: Source, given: Mapping[str, Any]) -> bytes | None:
    """The value; None for an unwrapped value that is null."""
    return _serialized(value_codec(source), given)


def _serialized(codec: Codec, given: Mapping[str, Any]) -> bytes | None:
    pairs = zip(codec.layout.columns, codec.types, strict=True)
    return codec.serialize([fitted(given.get(column.name), type_) for column, type_ in pairs])
