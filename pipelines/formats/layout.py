"""What a codec converts: the columns of a key or value, and one row of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from pipelines.plan import Column

# One value per column. Times are integers, a STRUCT is a dict, and a MAP is a list of pairs.
Row = list[Any]


@dataclass(frozen=True)
class Layout:
    """The columns of one side of a topic's records, key or value, and the options they are serialized with.

    wrapped: the columns are the fields of an object. Otherwise the only column is the whole key or value.
    base64: BYTES in a text format are base64. Early plans wrote them raw in keys.
    version1: accept only what release 0.1.0 accepted, as the retry of a batch that it planned must.
    used: the names of the columns that are needed, or None for all. A codec may return nulls for the others.
    schema_name, nullable: as in `Source`.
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

    def uses(self, column: Column) -> bool:
        """Whether the column's values are needed."""
        return self.used is None or column.name in self.used
