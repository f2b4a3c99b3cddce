"""The decoders' view of source records: a block of consecutive records of one partition, as columns.

A column is built on first use, because most queries never read the key, and offsets matter only where order does.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import pyarrow as pa

from statestore.columnar.columns import Headers
from statestore.columnar.headers import from_pairs


class Records(Protocol):
    """A block of records in offset order. Every array has `len` entries."""

    def __len__(self) -> int: ...

    @property
    def partition(self) -> int:
        """The number of the Kafka partition that all records of this block come from."""
        ...

    @property
    def keys(self) -> pa.BinaryArray:
        """The keys, null where a record has none."""
        ...

    @property
    def values(self) -> pa.BinaryArray:
        """The values, null for tombstones."""
        ...

    @property
    def offsets(self) -> pa.Int64Array:
        """Each record's offset in its partition."""
        ...

    @property
    def times(self) -> pa.Int64Array:
        """Each record's timestamp in epoch milliseconds."""
        ...

    @property
    def is_append_time(self) -> pa.BooleanArray | None:
        """Which timestamps the broker has set; None if it is not known to have set any."""
        ...

    @property
    def record_headers(self) -> Sequence[Headers] | None:
        """Each record's headers; None if no record has any."""
        ...

    @property
    def header_lists(self) -> pa.ListArray | None:
        """The headers as an Arrow column; see `statestore.columnar.headers`."""
        ...


@dataclass(frozen=True)
class GivenRecords:
    """A block of records whose columns are already in memory, as for replayed or sorted records and in tests."""

    partition: int
    keys: pa.BinaryArray
    values: pa.BinaryArray
    offsets: pa.Int64Array
    times: pa.Int64Array
    record_headers: Sequence[Headers] | None = None
    is_append_time: pa.BooleanArray | None = None

    def __len__(self) -> int:
        return len(self.offsets)

    @property
    def header_lists(self) -> pa.ListArray | None:
        return from_pairs(self.record_headers) if self.record_headers and any(self.record_headers) else None


def partitions(records: Records) -> pa.Int32Array:
    """A column that repeats the partition number for each record."""
    return pa.repeat(pa.scalar(records.partition, pa.int32()), len(records))


def keys(records: Records) -> pa.BinaryArray:
    return records.keys


def offsets(records: Records) -> pa.Int64Array:
    return records.offsets
