"""Appends to a partition of a stopped broker, by repeating the record batches at its end.

A broker commits a few hundred transactions a second, and copies are much faster. A batch's checksum leaves
out its offset, so only that changes. At its start the broker indexes the new segments, and its cleaner compacts them.
"""

import struct
from typing import NamedTuple

# The base offset, the size of what follows that field, the attributes, and the last record's relative offset.
_HEADER = struct.Struct(">qi9xhi")
_CONTROL = 0x20


class _Batch(NamedTuple):
    offset: int
    offsets: int
    is_marker: bool
    body: bytes


def repeat_last_transaction(folder, times):
    *earlier, marker = _batches(folder)
    first = max(number for number, batch in enumerate(earlier) if batch.is_marker) + 1
    _append(folder, [*earlier[first:], marker] * times, marker.offset + 1)


def skip_offsets(folder, count):
    """Add offsets of which compaction has left only the last transaction marker."""
    marker = _batches(folder)[-1]
    _append(folder, [marker], marker.offset + count)


def _batches(folder):
    """Those of the last two segments."""
    data = memoryview(b"".join(path.read_bytes() for path in sorted(folder.glob("*.log"))[-2:]))
    found = []
    while data:
        offset, size, attributes, last = _HEADER.unpack_from(data)
        found.append(_Batch(offset, last + 1, bool(attributes & _CONTROL), data[8 : 12 + size]))
        data = data[12 + size :]
    assert found[-1].is_marker, f"{folder} ends in an open transaction"
    return found


def _append(folder, batches, offset):
    with (folder / f"{offset:020}.log").open("xb") as segment:
        for batch in batches:
            segment.write(offset.to_bytes(8) + batch.body)
            offset += batch.offsets
    # The cleaner leaves out the active segment.
    (folder / f"{offset:020}.log").touch()
