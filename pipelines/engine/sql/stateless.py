"""The program of a query without aggregates: decode, segment, encode. Nothing is shuffled, so rows keep their order."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import pyarrow as pa

from pipelines.engine.program import Program, Routing, Segment, SparkSegment
from pipelines.engine.segments import expression_segment
from pipelines.engine.sql.steps import RECORD_COLUMNS, STOP, Described, SourceRows, columns_read, how, key_columns
from pipelines.formats.arrow_types import arrow_type
from pipelines.formats.encode import value_encoder
from pipelines.formats.value_decoder import NULL_VALUE
from pipelines.formats.windowed_keys import SESSION
from pipelines.operators.base import BatchTime
from pipelines.operators.columns import ERROR, PASSED, TIME
from pipelines.operators.projection import Projection
from pipelines.plan import Output, Query
from pipelines.plan.expressions import NOW
from pipelines.plan.names import WINDOW_BOUNDS

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

EXPLODED_BYTES_MAX = 64 * 1024 * 1024
_TOO_MUCH_OUTPUT = f"the rows that this record explodes into exceed {EXPLODED_BYTES_MAX >> 20} MiB"
# Fewer rows are not measured: at Kafka's default record size limit they cannot exceed the bound.
_MEASURED_ROWS_MIN = 64
_EXPLODES = "the query has a table function"


def stateless_program(query: Query, on_error: str) -> Described:
    """A source tombstone stays a tombstone unless a stream's WHERE asks about it. In a table, WHERE deletes rows."""
    keys, stored_keys = key_columns(query)
    deletes = query.changelog and query.where is not None
    copies: dict[str, str] = {}
    if deletes:
        # The segment computes nothing for a row that is deleted, and a table's key is its source's.
        copies = {f"__key_{n}": name for n, key in enumerate(query.group_by) for name in columns_read([key.expression])}
        keys, stored_keys = [], replace(stored_keys, names=tuple(copies))
    columns = [*keys, *query.outputs, *([] if query.timestamp is None else [Output(TIME, query.timestamp, "bigint")])]
    used = columns_read([query.where, *(each.expression for each in (*columns, *query.tables))])
    source = SourceRows(query.source, used, copies)
    of_values = columns_read(key.expression for key in keys) & {c.name for c in query.source.columns if not c.key}
    bounds = _bounds(query)
    select = partial(
        expression_segment,
        columns=columns,
        keep=(*RECORD_COLUMNS, *bounds, *copies),
        on_error=on_error,
        for_tombstones=() if of_values else [key.name for key in keys],
    )
    segments: list[Segment]
    if query.tables:
        kept = [name for name in source.schema.names if name != ERROR]
        arrays = [replace(table, type="") for table in query.tables]
        items = [pa.field(table.name, arrow_type(table.type).value_type) for table in query.tables]
        segments = [
            expression_segment(
                source.schema, arrays, where=query.where, keep=kept, on_error=on_error, in_spark=_EXPLODES
            ),
            SparkSegment(partial(_exploded, query.tables, columns)),
            select(pa.schema([*source.schema, *items]), in_spark=_EXPLODES),
        ]
    else:
        segments = [select(source.schema, where=query.where, passed=PASSED if deletes else "")]
    projection = Projection(
        topic=query.source.topic,
        stored_keys=stored_keys if query.group_by else None,
        keys=stored_keys.encoder,
        outputs=tuple(output.name for output in query.outputs),
        values=value_encoder(query),
        bounds=bounds,
        keeps_tombstones=query.changelog or query.where is None,
        needs_key=query.changelog and any(column.key for column in query.source.columns),
        exploded=bool(query.tables),
        stops=on_error == STOP,
    )
    steps = (("decode", "Arrow"), ("filter and select", how(segments[-1])), ("encode", "Arrow"))
    return Described(Program((source.branch(*segments),), Routing.SOURCE, (projection,)), steps)


def _bounds(query: Query) -> tuple[str, ...]:
    """The window bounds that follow a result's key, in the order of `formats/windowed_keys.py`."""
    if not query.keeps_window:
        return ()
    return WINDOW_BOUNDS[::-1] if query.source.window_type == SESSION else WINDOW_BOUNDS[:1]


def _exploded(tables: Sequence[Output], columns: Sequence[Output], frame: DataFrame, time: BatchTime) -> DataFrame:
    """A row for each item of the arrays, which stand side by side. A bad record stays one row.

    A record whose rows would be too large, as estimated from the middle one, becomes a bad record.
    """
    from pyspark.sql.functions import expr, when

    from pipelines.spark.try_eval import try_eval

    def items(row: str) -> list[str]:
        return [f"{row}.{table.name} AS {table.name}" for table in tables]

    names = [table.name for table in tables]
    arrays = {table.name: expr(f"coalesce({table.name}, CAST(array() AS {table.type}))") for table in tables}
    zipped = frame.withColumns(arrays).selectExpr("*", f"arrays_zip({', '.join(names)}) AS __rows").drop(*names)
    middle = zipped.selectExpr(
        "*", f"{time.processing_ms}L AS {NOW}", *items("get(__rows, CAST(size(__rows) / 2 AS INT))")
    )
    row = ", ".join(f"{each.expression} AS c{number}" for number, each in enumerate(columns))
    size = try_eval(middle, f"CAST(size(__rows) AS BIGINT) * octet_length(to_json(struct({row})))")["v"]
    too_large = when(expr(f"size(__rows) < {_MEASURED_ROWS_MIN}"), expr(ERROR)).when(
        size > EXPLODED_BYTES_MAX, _TOO_MUCH_OUTPUT
    )
    checked = middle.withColumn(ERROR, too_large).drop(NOW, *names)
    rows = checked.selectExpr("*", f"explode_outer(CASE WHEN {ERROR} IS NULL THEN __rows END) AS __items").drop(
        "__rows"
    )
    kept = rows.where(f"{ERROR} <> '{NULL_VALUE}' OR __items IS NOT NULL")
    return kept.selectExpr("*", *items("__items")).drop("__items")
