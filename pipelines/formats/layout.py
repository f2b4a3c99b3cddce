"""Defines the column layout and the row type of the keys or values that a codec serializes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from pipelines.plan import Column
from pipelines.plan.types import SqlType

# One value per column. Times are integers, a STRUCT is a dict, and a MAP is a list of pairs.
Row = list[Any]


@dataclass(frozen=True)
class Layout:
    """The columns of one side of a topic's records, key or value, and the options they are serialized with.

    wrapped: the columns are the fields of an object. Otherwise the only column is the whole key or value.
    base64: BYTES in a text format are base64. Early plans wrote them raw in keys.
    version1: accept only what release 0.1.0 accepted, as the retry of a batch that it planned must.
    used: the names of the columns that are needed, or None for all. A codec may return nulls for the others.
    schema_name, nullable, edition: as in `Source`.
    schema_id: the schema whose defaults apply, or 0.
    """

    columns: tuple[Column, ...]
    key: bool = False
    topic: str = ""
    wrapped: bool = True
    delimiter: str = ","
    base64: bool = True
    version1: bool = False
    used: frozenset[str] | None = None
    schema_name: str = ""
    nullable: str = ""
    edition: int = 1
    schema_id: int = 0

    @property
    def is_original(self) -> bool:
        """Whether to decode without converting Connect's and Debezium's types, as older queries (edition 0) do."""
        return self.version1 or not self.edition

    def root(self, types: Sequence[SqlType]) -> SqlType:
        """The type of the whole key or value, given those of the columns."""
        fields = tuple(column.field for column in self.columns)
        return SqlType("struct", inner=tuple(types), names=fields) if self.wrapped else types[0]

    def uses(self, column: Column) -> bool:
        """Whether the column's values are needed."""
        return self.used is None or column.name in self.used
