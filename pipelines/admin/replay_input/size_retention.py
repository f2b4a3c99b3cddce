"""Estimates whether `retention.bytes` may delete records before a replay has read them.

A broker deletes a partition's oldest segment once the later ones alone reach the limit. So a record is safe while it and
all later ones are smaller. Kafka's client cannot ask for that size, so it comes from samples. They are not compressed,
which errs on the safe side.
"""

from collections.abc import Iterator

from statestore.kafka.reader import Reader, Record

# A record with a batch of its own has about this much besides its key, value and headers. So does a transaction's marker.
_OVERHEAD_BYTES = 78
_SAMPLES, _SAMPLE_RECORDS = 3, 100


def bytes_per_offset(reader: Reader, topic: str, partition: int, start: int, end: int) -> float:
    """The mean size of the records between these offsets, where they are largest."""
    sizes = [0.0]
    for first in _sample_starts(start, end):
        chunks = reader.read(topic, partition, start=first, end=min(first + _SAMPLE_RECORDS, end), uncommitted=True)
        if records := [each for chunk in chunks for each in chunk]:
            sizes.append(sum(map(_size, records)) / len(records))
    return max(sizes) + _OVERHEAD_BYTES


def _sample_starts(start: int, end: int) -> Iterator[int]:
    last = max(start, end - _SAMPLE_RECORDS)
    yield from dict.fromkeys(start + (last - start) * step // (_SAMPLES - 1) for step in range(_SAMPLES))


def _size(record: Record) -> int:
    headers = sum(len(name) + len(value or b"") for name, value in record.headers)
    return len(record.key or b"") + len(record.value or b"") + headers
