"""The records of the topics between stages."""

import random

import pyarrow as pa
import pytest

from pipelines.formats.internal import CHUNK_BYTES, decode_rows, encode_records, encode_rows, port_key
from pipelines.formats.records import GivenRecords


def rows_of(count):
    numbers = [None if n % 7 == 0 else n for n in range(count)]
    nested = [None if n is None else {"tags": ["a"] * (n % 3), "pairs": [("k", n)]} for n in numbers]
    kind = pa.struct({"tags": pa.list_(pa.string()), "pairs": pa.map_(pa.string(), pa.int64())})
    return pa.record_batch({"n": pa.array(numbers, pa.int64()), "s": pa.array(nested, kind), "none": pa.nulls(count)})


def decoded(values):
    offsets = pa.array(range(len(values)), pa.int64())
    records = GivenRecords(0, pa.repeat(port_key(0), len(values)), pa.array(values), offsets, offsets)
    return pa.Table.from_batches(decode_rows([records])).to_pylist()


@pytest.mark.parametrize("count", [2, 1_000, 3_000, 40_000])
def test_a_slice_of_rows_reads_back_here_and_with_a_plain_arrow_reader(count):
    rows = rows_of(count)[1:]
    values = list(encode_rows(rows))
    assert rows.to_pylist() == decoded(values)
    # Earlier releases read a record this way.
    assert rows.to_pylist() == [row for value in values for row in pa.ipc.open_stream(value).read_all().to_pylist()]


def test_large_chunks_are_compressed():
    rows = rows_of(40_000)
    assert sum(map(len, encode_rows(rows))) < rows.nbytes * 2 / 3


def test_rows_that_do_not_compress_stay_within_the_size_of_a_record():
    noise = random.Random(1)
    rows = pa.record_batch({"b": [noise.randbytes(1_000) for _ in range(2_000)]})
    values = list(encode_rows(rows))
    assert max(map(len, values)) <= CHUNK_BYTES
    assert rows.to_pylist() == decoded(values)


@pytest.mark.parametrize("spare", [-4_000, -1, 0, 1, 2])
def test_a_row_that_exceeds_the_topics_limit_spans_records_and_blocks(spare):
    rows = pa.record_batch({"b": [random.Random(1).randbytes(5_000)]})
    limit = len(next(encode_rows(rows))) + spare
    records = [each for port in (0, 1, 0) for each in encode_records(rows, port, limit)]
    assert max(len(key + value) for key, value in records) <= limit
    blocks = [GivenRecords(0, *(pa.array([each]) for each in (key, value, 0, 0))) for key, value in records]
    assert ([rows, rows], [rows]) == (list(decode_rows(blocks)), list(decode_rows(blocks, 1)))
