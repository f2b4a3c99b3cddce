"""The Parquet writer on its own, without a JVM."""

import pickle

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from pyspark.sql.types import LongType, StructType

from pipelines.tables.arrow import parquet

ROWS = 50_000
BATCH_BYTES = 16 * ROWS


@pytest.mark.parametrize("partition_by", [(), ("odd",)])
def test_neither_rows_nor_files_are_held_while_the_next_buffer_fills(tmp_path, monkeypatch, partition_by):
    monkeypatch.setattr(parquet, "_BUFFER_BYTES", 4 * BATCH_BYTES)
    schema = StructType().add("n", LongType()).add("odd", LongType())
    writer = parquet.ParquetFiles(schema, partition_by, codec="none", int96=False, version="4.2.0", for_delta=False)
    before, written = pa.total_allocated_bytes(), 0

    def batches():
        for _ in range(14):
            assert pa.total_allocated_bytes() - before < 4 * BATCH_BYTES
            yield pa.record_batch({"n": pa.arange(0, ROWS), "odd": pc.bit_wise_and(pa.arange(0, ROWS), 1)})

    for file in pickle.loads(pickle.dumps(writer)).write(batches(), tmp_path, 0):
        assert [file.path] == list(tmp_path.iterdir())
        file.path.unlink()
        written += file.rows
    assert written == 14 * ROWS
