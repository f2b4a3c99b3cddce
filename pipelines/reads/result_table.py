"""A SQL table with all its columns, as of one committed batch, read from its result topic.

This needs no driver and no local store. The newest record of each key is held in memory, undecoded, until the end of
the topic is known to lie between two batches.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa

from pipelines.deploy import DeployedQuery, deployed_queries
from pipelines.formats.arrow_types import arrow_type
from pipelines.formats.decode import bounds_of, decoder
from pipelines.formats.encode import source_keys
from pipelines.formats.records import GivenRecords, Records
from pipelines.metastore.relations import SnapshotCatalogue
from pipelines.metastore.validate import Definitions
from pipelines.plan import Source
from pipelines.plan.editions import editions_of
from pipelines.registry import PipelineDefinition
from pipelines.sql import parse_pipeline
from statestore.config import KafkaConfig
from statestore.errors import DataCorrupted, InvalidInput, Unavailable
from statestore.kafka.admin import Admin
from statestore.kafka.blocks import BlockReader
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog

_PAUSE_S = 0.05
_CHUNK_ROWS = 20_000
_COLUMNS = ("keys", "values", "offsets", "times")


@dataclass(frozen=True)
class ResultTable:
    """A table: how its result topic is decoded, and the stage that writes it."""

    name: str
    source: Source
    writer: DeployedQuery

    @property
    def schema(self) -> pa.Schema:
        """Its columns, followed by the window's bounds in ms if it is windowed."""
        columns = [(column.name, arrow_type(column.type)) for column in self.source.columns]
        return pa.schema([*columns, *((name, pa.int64()) for name in bounds_of(self.source))])


def result_tables(row: PipelineDefinition, definitions: Definitions) -> dict[str, ResultTable]:
    """The tables that a pipeline's SQL queries maintain, by query name."""
    writers = {deployed.stage.output.topic: deployed for deployed in deployed_queries(row)}
    relations = [each for each in SnapshotCatalogue(definitions).all() if each.source.topic in writers and each.query]
    if not relations and not row.script:
        editions = editions_of(deployed.stage for deployed in writers.values())
        relations = list(parse_pipeline(row.sql, pipeline=row.name, editions=editions).relations)
    tables = (
        ResultTable(writer.stage.query, relation.source, writer)
        for relation in relations
        if relation.kind == "TABLE" and (writer := writers.get(relation.source.topic)) is not None
    )
    return {table.name: table for table in tables}


def find_table(row: PipelineDefinition, definitions: Definitions, name: str) -> ResultTable:
    """Raises `InvalidInput` if the pipeline has no such table."""
    tables = result_tables(row, definitions)
    if name.lower() not in tables:
        raise InvalidInput(
            "pipeline has no such SQL table", pipeline=row.name, table=name, tables=", ".join(tables) or "none"
        )
    return tables[name.lower()]


class _Newest:
    """The newest record of each key in one partition, up to offset `end`."""

    def __init__(self) -> None:
        self.end = 0
        self._kept: list[pa.RecordBatch] = []
        self._compacted = 0

    def add(self, records: Records) -> None:
        self._kept.append(pa.record_batch([getattr(records, name) for name in _COLUMNS], names=_COLUMNS))
        if sum(map(len, self._kept)) > 2 * self._compacted + 10 * _CHUNK_ROWS:
            self._kept = self.rows()
            self._compacted = sum(map(len, self._kept))

    def rows(self) -> list[pa.RecordBatch]:
        """Without deleted keys."""
        if not self._kept:
            return []
        table = pa.Table.from_batches(self._kept)
        numbered = pa.table({"key": table.column("keys"), "row": np.arange(len(table))})
        last = table.take(np.sort(numbered.group_by("key").aggregate([("row", "max")]).column("row_max").to_numpy()))
        return list(last.filter(last.column("values").is_valid()).to_batches(_CHUNK_ROWS))


def newest_records(blocks: Iterable[Records], source: Source) -> Iterator[Records]:
    """The newest record of each key of a table that others write, without deleted keys and records that have none."""
    identify = source_keys(source)
    newest: dict[tuple[int, bytes], tuple[Any, ...]] = {}
    for block in blocks:
        columns = (getattr(block, name).to_pylist() for name in _COLUMNS)
        records = zip(*columns, block.record_headers or [()] * len(block), strict=True)
        for key, record in zip(identify(block.keys).to_pylist(), records, strict=True):
            if key is None or record[1] is None:
                newest.pop((block.partition, key), None)
            else:
                newest[block.partition, key] = record
    for partition in sorted({partition for partition, _ in newest}):
        rest = (record for (number, _), record in newest.items() if number == partition)
        while chunk := list(islice(rest, _CHUNK_ROWS)):
            keys, values, offsets, times, headers = zip(*chunk, strict=True)
            raw = (pa.array(keys, pa.binary()), pa.array(values, pa.binary()))
            yield GivenRecords(partition, *raw, pa.array(offsets, pa.int64()), pa.array(times, pa.int64()), headers)


class TableRead:
    """One read of a table. `batch` is the committed batch that its rows are of, -1 before the first."""

    def __init__(self, table: ResultTable, kafka: KafkaConfig, *, timeout_s: float) -> None:
        """Read the topic. Raises `Unavailable` if a batch stays partly committed for `timeout_s`."""
        self._table, self._kafka, self._admin = table, kafka, Admin(kafka)
        topic = table.source.topic
        found = self._admin.describe([topic]).get(topic)
        if found is None:
            raise Unavailable("result topic does not exist", topic=topic)
        self._partitions = [_Newest() for _ in range(found.partitions)]
        # The cut comes last: during a long read, compaction could remove a record before it in favour of one after it.
        self._read_to(self._admin.stable_ends(topic, partitions=found.partitions))
        self.batch, ends = self._between_batches(timeout_s)
        self._read_to(ends)

    def _read_to(self, ends: dict[int, int]) -> None:
        topic = self._table.source.topic
        begins = self._admin.begins(topic, partitions=len(self._partitions))
        for number, newest in enumerate(self._partitions):
            start = max(newest.end, begins[number])
            for block in BlockReader(self._kafka).read_once(topic, number, start=start, end=ends[number]):
                newest.add(block)
            newest.end = ends[number]

    def _between_batches(self, timeout_s: float) -> tuple[int, dict[int, int]]:
        """A finished batch and the topic's ends after it: no task has committed a later one, before or after asking."""
        stage, topic, count = self._table.writer.stage, self._table.source.topic, len(self._partitions)
        log = BatchesLog(Reader(self._kafka), self._table.writer.batches_topic, tasks=stage.tasks)
        deadline = time.monotonic() + timeout_s
        while True:
            done = log.driver_log().done
            ends = self._admin.ends(topic, partitions=count)
            if ends == self._admin.stable_ends(topic, partitions=count):
                positions = (log.position(task) for task in range(stage.tasks))
                if all(position is None or position.batch <= done for position in positions):
                    return done, ends
            if time.monotonic() > deadline:
                hint = "if the pipeline is down, start it so that it finishes the batch"
                raise Unavailable("table has a partly committed batch", table=self._table.name, hint=hint)
            time.sleep(_PAUSE_S)

    def records(self) -> Iterator[Records]:
        """The newest record of each key, undecoded."""
        for number, newest in enumerate(self._partitions):
            yield from (GivenRecords(number, *raw.columns) for raw in newest.rows())

    def batches(self) -> Iterator[pa.RecordBatch]:
        """The rows. Raises `DataCorrupted` for a record that does not decode, as one from another producer."""
        decode, schema = decoder(self._table.source, (), lambda *_: None), self._table.schema
        for number, newest in enumerate(self._partitions):
            for rows in decode(GivenRecords(number, *raw.columns) for raw in newest.rows()):
                errors = rows.column("__error").drop_null()
                if len(errors):
                    topic = self._table.source.topic
                    raise DataCorrupted(
                        "result topic holds a record that is no row", topic=topic, error=errors[0].as_py()
                    )
                yield rows.select(schema.names).cast(schema)
