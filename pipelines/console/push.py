"""The parts of push queries and PRINT that pull queries do not have."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import count
from typing import Any

import pyarrow as pa
import structlog

from pipelines.engine.runners import program_of
from pipelines.formats.decode import bounds_of
from pipelines.formats.records import GivenRecords, Records
from pipelines.operators.aggregate.aggregation import python_values
from pipelines.plan.flow import stages_of
from pipelines.plan.stage import stage_of
from pipelines.reads.expressions import Spark
from pipelines.reads.topic_rows import RowDecoder
from pipelines.sql import parse_statement
from pipelines.sql.parser.tree import CreateAs, Select
from pipelines.sql.planner.catalog import Catalogue
from pipelines.sql.planner.query import plan_create
from pipelines.testing.memory import MemoryQuery, Message
from statestore.runtime.clock import now_ms

log = structlog.get_logger()
Chunk = list[tuple[Any, ...]]
# JSON holds keys and values of every type.
_TRANSIENT = "CREATE TABLE transient WITH (key_format='json', value_format='json') AS SELECT a FROM b"


def limited(chunks: Iterator[Chunk], limit: int | None) -> Iterator[Chunk]:
    """Ends with the last wanted row, without waiting for another."""
    while (limit is None or limit > 0) and (chunk := next(chunks, None)) is not None:
        yield chunk[:limit]
        limit = None if limit is None else limit - len(chunk)


def aggregated(
    select: Select, catalogue: Catalogue, spark: Spark
) -> tuple[tuple[str, ...], Callable[[Records], Chunk]]:
    """The columns of a push query with GROUP BY, and a function from records to its changed rows. State is in memory."""
    statement = parse_statement(_TRANSIENT).statement
    assert isinstance(statement, CreateAs)
    planned = plan_create(replace(statement, query=replace(select, limit=None)), catalogue, topic="transient", tasks=1)
    stages = [stage_of(planned.query)] if planned.flow is None else stages_of(planned.flow, "transient")
    result, topic = planned.relation.source, stages[0].inputs[0].topic
    memory = MemoryQuery([(stage, program_of(stage)) for stage in stages], spark)
    decode = RowDecoder(result, tombstones=True)
    keys = [column.name for column in result.columns if column.key]
    names = (*keys, *bounds_of(result), *(column.name for column in result.columns if not column.key))

    def step(records: Records) -> Chunk:
        messages = [
            Message(topic, key, value, time_ms, records.partition, headers=headers)
            for _, time_ms, key, value, headers in _each(records)
        ]
        output = memory.run(messages, now_ms())
        if letters := output.dead_letters:
            log.warning("skipped bad records", topic=topic, count=len(letters), first=letters[0]["reason"])
        if not output.messages:
            return []
        results = GivenRecords(
            0,
            pa.array([each.key for each in output.messages], pa.binary()),
            pa.array([each.value for each in output.messages], pa.binary()),
            pa.array(range(len(output.messages)), pa.int64()),
            pa.array([each.time_ms for each in output.messages], pa.int64()),
        )
        return [row for rows in decode([results]) for row in zip(*(python_values(rows[n]) for n in names), strict=True)]

    return names, step


def printed(blocks: Iterable[Records | None], interval: int) -> Iterator[Chunk]:
    """Every `interval`-th record: partition, offset, time, key, value and headers."""
    numbers = count()
    for records in blocks:
        if records is None:
            yield []
            continue
        yield [
            (records.partition, offset, time_ms, _shown(key), _shown(value), [[n, _shown(v)] for n, v in headers])
            for offset, time_ms, key, value, headers in _each(records)
            if next(numbers) % interval == 0
        ]


def _each(records: Records) -> Iterator[tuple[Any, ...]]:
    columns = (each.to_pylist() for each in (records.offsets, records.times, records.keys, records.values))
    return zip(*columns, records.record_headers or [()] * len(records), strict=True)


def _shown(raw: bytes | None) -> str | None:
    """Text as it is; anything else in hexadecimal."""
    if raw is None:
        return None
    text = raw.decode(errors="replace")
    is_text = "\ufffd" not in text and all(each >= " " or each in "\t\r\n" for each in text)
    return text if is_text else f"0x{raw.hex()}"
