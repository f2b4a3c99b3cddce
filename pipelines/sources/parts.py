"""Readers of one partition's share of a batch: from Kafka, archive files or memory. Workers use them directly."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from pipelines.formats.records import GivenRecords, Records
from statestore.config import KafkaConfig
from statestore.kafka.blocks import BlockReader
from statestore.log.batch_log import Range


class Part(Protocol):
    """Records of one source partition. A part is pickled and sent to the worker that reads it."""

    @property
    def size(self) -> int:
        """The number of records in this share of a partition, or the length of its offset range as an estimate."""
        ...

    def records(self) -> Iterator[Records]:
        """Yield the records in order, in blocks. Raises if any are missing."""
        ...


@dataclass(frozen=True)
class KafkaPart:
    """Reads an offset range of a partition from Kafka. Record headers are included if `headers` is set."""

    kafka: KafkaConfig
    range: Range
    headers: bool = False

    @property
    def size(self) -> int:
        return self.range.offsets

    def records(self) -> Iterator[Records]:
        wanted, reader = self.range, BlockReader(self.kafka)
        yield from reader.read(wanted.topic, wanted.partition, start=wanted.start, end=wanted.end, headers=self.headers)


@dataclass(frozen=True)
class InMemoryPart:
    """Batch input from one partition whose records are already in memory."""

    given: tuple[GivenRecords, ...]

    @property
    def size(self) -> int:
        return sum(map(len, self.given))

    def records(self) -> Iterator[Records]:
        yield from self.given


@dataclass(frozen=True)
class ConcatenatedPart:
    """A concatenation of parts, such as a partition's archived records followed by those still in Kafka."""

    parts: tuple[Part, ...]

    @property
    def size(self) -> int:
        return sum(part.size for part in self.parts)

    def records(self) -> Iterator[Records]:
        for part in self.parts:
            yield from part.records()


@dataclass(frozen=True)
class SourcePart:
    """The batch's records of one partition of the stage's input number `input`."""

    input: int
    partition: int
    part: Part

    @property
    def size(self) -> int:
        """The approximate number of records that the batch reads from this partition."""
        return self.part.size
