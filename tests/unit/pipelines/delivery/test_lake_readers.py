"""Readers other than Spark find every matching row in files from Arrow, whatever they skip by statistics."""

import json
import operator
from datetime import date, datetime
from decimal import Decimal
from itertools import product
from math import inf, nan

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable

from pipelines.spark_compat import from_arrow_type
from pipelines.tables.arrow.parquet import ParquetFiles

COMPARISONS = {"=": operator.eq, "<=": operator.le, ">": operator.gt}
TIMES = ["2026-03-01 00:00", "2026-03-01 00:00:00.000001", "0001-01-01 00:00", "9999-12-31 23:59:59.999999"]
# The first value is an ordinary one.
VALUES = {
    "date": pa.array([date(2026, 3, 1), date.min, date(1582, 10, 10), date.max, None]),
    "far date": pa.array([20_000, 3_000_000, -800_000], pa.date32()),
    "timestamp": pa.array([datetime.fromisoformat(f"{each}Z") for each in TIMES]),
    "double": pa.array([1.0, inf, -inf, nan, -0.0, 0.0, 5e-324, None]),
    "float": pa.array([0.1, inf, -inf, nan, -0.0], pa.float32()),
    "long": pa.array([1, 2**63 - 1, -(2**63)]),
    "decimal": pa.array(map(Decimal, ["1", f"{'9' * 28}.{'9' * 10}", "-0.0000000001"]), pa.decimal128(38, 10)),
    "string": pa.array(["a", "", "😀" * 40, "\U0010ffff" * 40, "z" * 5_000]),
    "boolean": pa.array([True, False, None]),
}


def write_table(folder, batches):
    """Write a Delta table with one file for each batch, and return the paths of the files."""
    schema = from_arrow_type(pa.struct(batches[0].schema))
    writer = ParquetFiles(schema, (), codec="none", int96=False, version="4.2.0", for_delta=True)
    files = [file for rows in batches for file in writer.write([rows], folder, 0)]
    table = {"id": "t", "format": {"provider": "parquet", "options": {}}, "partitionColumns": [], "configuration": {}}
    added = {"partitionValues": {}, "modificationTime": 0, "dataChange": True}
    actions = [
        {"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}},
        {"metaData": {**table, "schemaString": schema.json()}},
        *({"add": {**added, "path": each.path.name, "size": each.size, "stats": each.statistics}} for each in files),
    ]
    (folder / "_delta_log").mkdir()
    (folder / "_delta_log" / f"{0:020}.json").write_text("\n".join(map(json.dumps, actions)))
    return [str(each.path) for each in files]


def numbers(rows):
    return sorted(rows["n"].to_pylist())


@pytest.mark.parametrize("kind", VALUES)
def test_a_filter_finds_the_rows_that_it_finds_in_memory(tmp_path, kind):
    values = VALUES[kind]
    pairs = [pair for at in range(1, len(values)) for pair in ([0, at], [at, at])]
    batches = [pa.record_batch({"n": [2 * n, 2 * n + 1], "v": values.take(pair)}) for n, pair in enumerate(pairs)]
    paths, rows = write_table(tmp_path, batches), pa.Table.from_batches(batches)
    datasets = {"deltalake": DeltaTable(tmp_path).to_pyarrow_dataset(), "pyarrow": ds.dataset(paths)}
    # Readers differ on a comparison with the literal NaN.
    comparable = values.filter(pc.equal(values, values))
    with duckdb.connect() as database:
        database.from_arrow(rows).create("in_memory")
        database.read_parquet(paths).create_view("in_files")
        for value, (sign, compare) in product(comparable, COMPARISONS.items()):
            condition = compare(pc.field("v"), value)
            for reader, dataset in datasets.items():
                assert numbers(rows.filter(condition)) == numbers(dataset.to_table(filter=condition)), (
                    reader,
                    condition,
                )
            ((text,),) = database.from_arrow(pa.table({"v": [value]})).project("v::VARCHAR").fetchall()
            expected, found = (
                database.sql(f"SELECT n FROM {name} WHERE v {sign} '{text}' ORDER BY n").fetchall()
                for name in ("in_memory", "in_files")
            )
            assert expected == found, condition


def test_pages_have_an_index_and_a_checksum(tmp_path):
    (path,) = write_table(tmp_path, [pa.record_batch({"words": [["hello"]]})])
    column = pq.read_metadata(path).row_group(0).column(0)
    assert column.has_column_index and column.has_offset_index and column.has_dictionary_page
    damaged = (tmp_path / path).read_bytes().replace(b"hello", b"jello", 1)
    with pytest.raises(OSError, match="CRC"):
        pq.read_table(pa.BufferReader(damaged), page_checksum_verification=True)
