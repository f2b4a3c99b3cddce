"""The JSON format."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import TYPE_CHECKING

import pyarrow as pa

from pipelines.formats.base import BLOCK_ROWS_MIN, BLOCK_ROWS_MIN_COLD, Codec, Row
from pipelines.formats.json.row_writer import document_of, dump
from pipelines.formats.row_decoder import exact_json, row_of
from pipelines.plan.types import SqlType

if TYPE_CHECKING:
    from pipelines.formats.base import Block
    from pipelines.formats.json.reader import BlockReader

_WITH_NULLS = "map('ignoreNullFields', 'false')"


class JsonCodec(Codec):
    """Reads any JSON, and writes what Spark's `to_json` writes."""

    def read(self, raw: bytes) -> Row:
        try:
            return self._row(raw)
        except RecursionError:
            # The caller left too little stack for so deep a value; a new thread has all of it.
            with ThreadPoolExecutor(1) as other:
                return other.submit(self._row, raw).result()

    def _row(self, raw: bytes) -> Row:
        return row_of(exact_json(raw), self.layout, self.types)

    def read_block(self, raws: pa.BinaryArray) -> Block | None:
        if len(raws) < (BLOCK_ROWS_MIN if "numba" in sys.modules else BLOCK_ROWS_MIN_COLD):
            return None
        return None if self._reader is None else self._reader.read(raws)

    @cached_property
    def _reader(self) -> BlockReader | None:
        from pipelines.formats.cells import root_type
        from pipelines.formats.json.reader import BlockReader

        root = root_type(self.layout, self.types)
        return None if root is None else BlockReader(self.layout, root)

    def write(self, row: Row) -> bytes | None:
        document = document_of(row, self.layout, self.types)
        return None if document is None else dump(document).encode()

    def write_block(self, columns: Sequence[pa.Array]) -> pa.BinaryArray:
        from pipelines.formats.json.writer import json_objects, json_texts

        if not self.layout.wrapped:
            return json_texts(columns[0]).cast(pa.binary())
        return json_objects([(each.field, column) for each, column in zip(self.layout.columns, columns, strict=True)])

    @property
    def matches_spark(self) -> bool:
        return not any(map(_has_double, self.types))

    def spark_expression(self, expressions: Sequence[str]) -> str | None:
        if self.layout.wrapped:
            pairs = zip(expressions, self.layout.columns, strict=True)
            fields = ", ".join(f"{expression} AS `{column.field}`" for expression, column in pairs)
            return f"CAST(to_json(struct({fields}), {_WITH_NULLS}) AS BINARY)"
        # Spark writes only objects, so the value is cut out from behind `{"v":`.
        text = f"to_json(struct({expressions[0]} AS v), {_WITH_NULLS})"
        bare = f"substring({text}, 6, length({text}) - 6)"
        return f"CASE WHEN ({expressions[0]}) IS NOT NULL THEN CAST({bare} AS BINARY) END"

    def from_json(self, text: str) -> bytes | None:
        return text.encode()

    def to_json(self, raw: bytes) -> str:
        return raw.decode()


def _has_double(type_: SqlType) -> bool:
    return type_.kind == "double" or any(map(_has_double, type_.inner))
