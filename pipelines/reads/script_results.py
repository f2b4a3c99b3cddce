"""The result of a script's query, read from its sink: a topic of the service's cluster, a Parquet folder or a Delta table.

The query's state is not its result: it lacks closed windows, and whatever the script computes after the aggregation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq

from pipelines.delivery.sink_entries import Entries
from pipelines.formats.records import Records
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.reads.result_table import between_batches, partitions_of
from pipelines.scripts.deployment.definition import QueryRecord, Script
from statestore.config import KafkaConfig
from statestore.errors import InvalidInput, Unavailable
from statestore.kafka.admin import Admin
from statestore.kafka.blocks import BlockReader

_LOG = "_spark_metadata"
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
# Partition values are text. Those of other types stay text.
_PARTITION_TYPES = {
    "boolean": pa.bool_(),
    "tinyint": pa.int8(),
    "smallint": pa.int16(),
    "int": pa.int32(),
    "bigint": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "date": pa.date32(),
}


def readable_queries(row: PipelineDefinition) -> list[QueryRecord]:
    """The queries of the pipeline's script whose sink can be read. A SQL pipeline has none."""
    return [query for query in _queries(row) if query.topic or _folder(query)]


def result_columns(query: QueryRecord) -> dict[str, str]:
    """The columns that a read returns, with their Spark types."""
    if not query.topic:
        return dict(query.columns)
    return {name.lower(): kind for name, kind in query.columns if name.lower() in ("key", "value")}


def read_result(row: PipelineDefinition, name: str, kafka: KafkaConfig, *, timeout_s: float) -> tuple[int, pa.Table]:
    """The number of the last batch in the query's sink, or -1 if the sink does not say, and the sink's rows.

    For a Delta table, the number is its version. Raises `InvalidInput` for an unknown query or a sink that cannot be read.
    """
    queries = {query.name: query for query in _queries(row)}
    if (query := queries.get(find_query(name, script_names(row.script)))) is None:
        raise InvalidInput("script has no such query", pipeline=row.name, query=name, queries=", ".join(queries))
    if query.topic:
        return _from_topic(row, query, kafka, timeout_s)
    if (folder := _folder(query)) is None:
        raise InvalidInput(
            "the query's sink cannot be read through the API",
            query=query.name,
            sink=query.sink,
            hint="read the sink itself; the API reads this cluster's topics, and Parquet and Delta at absolute local paths",
        )
    try:
        return _from_delta(folder) if query.sink.lower().startswith("delta") else _from_parquet(query, folder)
    except OSError as error:
        hint = "wait for the query's first batch; the folder must be on the machine of `rollforward serve`"
        raise Unavailable("cannot read the query's sink", sink=query.sink, error=error, hint=hint) from error


def _queries(row: PipelineDefinition) -> tuple[QueryRecord, ...]:
    return () if row.script is None else Script.from_json(row.script).queries


def _folder(query: QueryRecord) -> Path | None:
    kind, _, location = query.sink.partition(" ")
    path = Path(location.removeprefix("file://").removeprefix("file:"))
    return path if kind.lower() in ("parquet", "delta") and path.is_absolute() else None


def _from_topic(
    row: PipelineDefinition, query: QueryRecord, kafka: KafkaConfig, timeout_s: float
) -> tuple[int, pa.Table]:
    """Every record of an appending query, and each key's newest of one that updates its rows."""
    columns, is_append = result_columns(query), query.output_mode.lower() == "append"
    if not is_append and "key" not in columns:
        hint = "select a `key` column that identifies the row, or read the topic itself"
        raise InvalidInput("the query writes updates without a key", query=query.name, hint=hint)
    admin, chain = Admin(kafka), deployed_chains(row).get(query.name)
    count = partitions_of(admin, query.topic)
    if chain and chain[-1].stage.output.topic == query.topic:
        batch, ends = between_batches(admin, chain[-1], query.topic, partitions=count, timeout_s=timeout_s)
    else:
        batch, ends = -1, admin.stable_ends(query.topic, partitions=count)
    begins, reader = admin.begins(query.topic, partitions=count), BlockReader(kafka)
    partitions = (reader.read_once(query.topic, n, start=begins[n], end=end) for n, end in ends.items())
    pairs = [pair for each in partitions for pair in _pairs(each)] if is_append else _newest(partitions)
    table = pa.table(
        {name: pa.array([pair[at] for pair in pairs], pa.large_binary()) for at, name in enumerate(("key", "value"))}
    )
    types = {name: pa.large_string() if kind == "string" else pa.large_binary() for name, kind in columns.items()}
    return batch, table.select(list(types)).cast(pa.schema(types))


def _pairs(blocks: Iterable[Records]) -> Iterator[tuple[bytes | None, bytes | None]]:
    for block in blocks:
        yield from zip(block.keys.to_pylist(), block.values.to_pylist(), strict=True)


def _newest(partitions: Iterable[Iterable[Records]]) -> list[tuple[bytes | None, bytes | None]]:
    """Each key's newest value, without deleted keys. Null is a key too, and its records may be in any partition."""
    newest: dict[bytes | None, tuple[int, bytes | None]] = {}
    for blocks in partitions:
        last: dict[bytes | None, tuple[int, bytes | None]] = {}
        for block in blocks:
            timed = zip(block.times.to_pylist(), block.values.to_pylist(), strict=True)
            last.update(zip(block.keys.to_pylist(), timed, strict=True))
        newest |= {key: each for key, each in last.items() if key not in newest or each[0] >= newest[key][0]}
    return [(key, value) for key, (_, value) in newest.items() if value is not None]


def committed_files(folder: Path) -> tuple[int, list[Path]]:
    """The last batch in the log of Spark's file sink, or -1, and the files that a reader takes.

    Those are listed by the newest compacted batch and the later ones.
    """
    logs = {int(log.stem): log for log in (folder / _LOG).glob("[0-9]*") if log.suffix in ("", ".compact")}
    first = max((batch for batch, log in logs.items() if log.suffix), default=0)
    entries = Entries([logs[batch] for batch in sorted(logs) if batch >= first])
    return max(logs, default=-1), [Path(each.path) for each in entries]


def _from_parquet(query: QueryRecord, folder: Path) -> tuple[int, pa.Table]:
    if not (folder / _LOG).is_dir():
        raise FileNotFoundError(folder / _LOG)
    batch, files = committed_files(folder)
    tables = [_file_rows(query, file) for file in files]
    if not tables:
        return batch, pa.table({name: pa.nulls(0) for name, _ in query.columns})
    return batch, pa.concat_tables(tables, promote_options="permissive")


def _file_rows(query: QueryRecord, file: Path) -> pa.Table:
    """A file's rows with the values of its partition. A column that the script has gained since is null."""
    rows = pq.ParquetFile(file, coerce_int96_timestamp_unit="us").read()
    partition = {
        unquote(name): unquote(value) for name, _, value in (part.partition("=") for part in file.parent.parts)
    }
    columns = {}
    for name, kind in query.columns:
        if name in rows.column_names:
            # Spark's default encoding of an instant does not say that it is in UTC.
            columns[name] = rows[name].cast(pa.timestamp("us", "UTC")) if kind == "timestamp" else rows[name]
        elif partition.get(name) in (None, "", _NULL_PARTITION):
            columns[name] = pa.nulls(len(rows))
        else:
            columns[name] = pa.repeat(partition[name], len(rows)).cast(_PARTITION_TYPES.get(kind, pa.string()))
    return pa.table(columns)


def _from_delta(folder: Path) -> tuple[int, pa.Table]:
    from deltalake import DeltaTable
    from deltalake.exceptions import DeltaError

    try:
        table = DeltaTable(folder)
        return table.version(), table.to_pyarrow_table()
    except DeltaError as error:
        raise OSError(str(error)) from error
