"""The format of internal topics, version 1: a record's value is an Arrow IPC stream of rows, and its key is their port.

A port is one of the row schemas that a stage hands to the next. The key is its number as decimal text.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pyarrow as pa

from pipelines.formats.records import Records

CHUNK_BYTES = 256 * 1024


def to_ipc(rows: pa.RecordBatch) -> pa.Buffer:
    """The rows as one Arrow IPC stream."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as stream:
        stream.write_batch(rows)
    return sink.getvalue()


def encode_rows(rows: pa.RecordBatch) -> Iterator[bytes]:
    """Record values of about `CHUNK_BYTES` at most. One row is never split."""
    if rows.num_rows > 1 and rows.nbytes > CHUNK_BYTES:
        size = max(1, min(rows.num_rows // 2, rows.num_rows * CHUNK_BYTES * 9 // (rows.nbytes * 10)))
        for start in range(0, rows.num_rows, size):
            yield from encode_rows(rows.slice(start, size))
    elif rows.num_rows:
        yield to_ipc(rows).to_pybytes()


def port_key(port: int) -> bytes:
    """The key of a port's records."""
    return b"%d" % port


def decode_rows(blocks: Iterable[Records], port: int = 0) -> Iterator[pa.RecordBatch]:
    """The rows of one port, in their order."""
    wanted = port_key(port)
    for records in blocks:
        for key, value in zip(records.keys.to_pylist(), records.values, strict=True):
            if key == wanted:
                # A copy: values lie unaligned in the block.
                yield from pa.ipc.open_stream(value.as_py())
