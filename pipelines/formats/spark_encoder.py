"""The bytes of a result's key and value as Spark SQL."""

from __future__ import annotations

from collections.abc import Sequence

from pipelines.formats.encode import key_encoder, spark_expression
from pipelines.formats.registry import result_value_codec
from pipelines.plan import Query

# Name, expression and type of a key column.
Field = tuple[str, str, str]


def value_bytes(query: Query) -> str:
    """The serialized value of a result."""
    return spark_expression(result_value_codec(query), [output.expression for output in query.outputs])


def key_fields_bytes(query: Query, fields: Sequence[Field]) -> str:
    """The stored key of these expressions, one per part of the query's key."""
    return key_encoder(query).spark([expression for _, expression, _ in fields])
