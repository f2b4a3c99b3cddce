"""Operators that pass rows on without a store. Each yields the first columns of its input, those of `schema`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pyarrow as pa

from pipelines.operators.base import Inputs, TaskContext


@dataclass(frozen=True)
class PassThrough:
    """Yields every row."""

    schema: pa.Schema

    def process(self, inputs: Inputs, context: TaskContext) -> Iterator[pa.RecordBatch]:
        for _, rows in inputs:
            yield pa.record_batch(rows.columns[: len(self.schema)], schema=self.schema)


@dataclass(frozen=True)
class Limit:
    """Yields the first `most` rows of each batch or, with a `note` to count them in, of the whole stream."""

    schema: pa.Schema
    most: int
    note: str = ""

    def process(self, inputs: Inputs, context: TaskContext) -> Iterator[pa.RecordBatch]:
        passed = context.notes.get(self.note, 0)
        for rows in PassThrough(self.schema).process(inputs, context):
            kept = rows.slice(0, max(0, self.most - passed))
            passed += len(kept)
            yield kept
        if self.note:
            context.notes[self.note] = passed
