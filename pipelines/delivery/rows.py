"""The rows of a delivered batch as a DataFrame."""

import pickle
from collections.abc import Iterable, Iterator
from functools import partial

import pyarrow as pa
from pyspark import Accumulator, AccumulatorParam
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructField, StructType

from pipelines.formats.arrow_types import all_nullable
from pipelines.formats.internal import decode_rows
from pipelines.operators.columns import DEAD, escaped_name
from pipelines.sources.parts import SourcePart
from pipelines.spark.arrow_frames import arrow_schema, frame_of
from pipelines.tables.batch import Delivery
from statestore.errors import InvalidConfig

# A batch up to this size is read once, in the driver. Each action on it then saves a round of Python workers.
_LOCAL_RECORDS = 32
_LOCAL_ROWS = 10_000
Counts = dict[int, int]


class _ByPartition(AccumulatorParam[Counts]):
    """A Spark accumulator of row counts by partition.

    A frame may be evaluated several times, so a new count replaces the old.
    """

    def zero(self, value: Counts) -> Counts:
        return {}

    def addInPlace(self, value1: Counts, value2: Counts) -> Counts:
        return value1 | value2


class DeliveredRows:
    """Reads a query's result rows from the internal Kafka topic in which they wait for the sink, as a DataFrame of
    `schema`.
    """

    def __init__(self, session: SparkSession, schema: StructType) -> None:
        self._names = schema.names
        # Arrow's Java reader confuses columns of one name. Nested fields are nullable in the topic.
        is_unique = len(set(schema.names)) == len(schema)
        self._schema = StructType(
            [
                StructField(each.name if is_unique else f"c{number}", nullable.dataType, each.nullable, each.metadata)
                for number, (each, nullable) in enumerate(zip(schema, schema.toNullable(), strict=True))
            ]
        )
        self._arrow = arrow_schema(self._schema)
        self._counts = session.sparkContext.accumulator({}, _ByPartition())

    def take_count(self) -> int:
        """The number of rows that were read since the last call."""
        count, self._counts.value = sum(self._counts.value.values()), {}
        return count

    def frame(self, session: SparkSession, delivery: Delivery) -> DataFrame:
        """The rows of one batch for a sink, as a non-streaming DataFrame."""
        if sum(each.size for each in delivery.parts) <= _LOCAL_RECORDS:
            batches = list(_rows(delivery.parts, self._arrow, self._counts))
            table = pa.Table.from_batches(batches) if batches else self._arrow.empty_table()
            if table.num_rows <= _LOCAL_ROWS:
                return self._named(frame_of(session, table, self._schema))
        tickets = tickets_of(delivery, len(delivery.parts))
        numbers = session.range(0, len(tickets), 1, len(tickets))
        read = partial(_read_numbered, tickets, self._arrow, self._counts)
        return self._named(numbers.mapInArrow(lambda batches: read(batches), self._schema))

    def of_tickets(self, tickets: DataFrame) -> DataFrame:
        """Read the rows from Kafka for a DataFrame whose only column holds pickled offset ranges, as `tickets_of` makes
        them.
        """
        read = partial(_read_tickets, self._arrow, self._counts)
        return self._named(tickets.mapInArrow(lambda batches: read(batches), self._schema))

    def _named(self, frame: DataFrame) -> DataFrame:
        return frame if self._schema.names == self._names else frame.toDF(*self._names)


def tickets_of(delivery: Delivery, count: int) -> list[bytes]:
    """Divide a batch into `count` tickets: pickled lists of the ranges that one Spark task reads."""
    parts = sorted(delivery.parts, key=lambda each: each.partition)
    return [pickle.dumps(parts[number::count]) for number in range(count)]


def _read_numbered(
    tickets: list[bytes], schema: pa.Schema, counts: Accumulator[Counts], numbers: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in numbers:
        for number in batch.column(0).to_pylist():
            yield from _rows(pickle.loads(tickets[number]), schema, counts)


def _read_tickets(
    schema: pa.Schema, counts: Accumulator[Counts], tickets: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in tickets:
        for ticket in batch.column(0).to_pylist():
            yield from _rows(pickle.loads(ticket), schema, counts)


def result_rows(part: SourcePart, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Read the rows of one partition of a batch. Raises `InvalidConfig` unless they have the columns of `schema`."""
    for rows in decode_rows(part.part.records()):
        # By position: a result may have two columns of one name.
        columns = [column for name, column in zip(rows.schema.names, rows.columns, strict=True) if name != DEAD]
        _require_columns(pa.schema([field for field in rows.schema if field.name != DEAD]), schema)
        cast = [column.cast(field.type) for column, field in zip(columns, schema, strict=True)]
        yield pa.RecordBatch.from_arrays(cast, schema=schema)


def _require_columns(found: pa.Schema, wanted: pa.Schema) -> None:
    """The same code may build another query after a restart, from other variables, files or tables."""
    # `DeliveredRows` numbers the columns if their names repeat.
    has_names = found.names == list(map(escaped_name, wanted.names)) or len(set(found.names)) < len(found)
    if not has_names or list(map(all_nullable, found.types)) != wanted.types:
        raise InvalidConfig(
            "the rows that the sink has not received have other columns than the query has now",
            rows=", ".join(f"{field.name} {field.type}" for field in found),
            hint="restore the script's variables and configuration files; or, to compute the rows again, "
            "deploy the script with --replace",
        )


def _rows(parts: Iterable[SourcePart], schema: pa.Schema, counts: Accumulator[Counts]) -> Iterator[pa.RecordBatch]:
    for each in parts:
        count = 0
        for rows in result_rows(each, schema):
            count += rows.num_rows
            yield rows
        counts.add({each.partition: count})
