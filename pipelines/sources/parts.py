"""Where a batch's records come from: a range in Kafka, files of an archive, or memory. A worker reads them itself."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from pipelines.formats.records import GivenRecords, Records
from statestore.config import KafkaConfig
from statestore.kafka.blocks import BlockReader
from statestore.log.batch_log import Range


class Part(Protocol):
    """Records of one source partition. It travels to the worker pickled."""

    @property
    def size(self) -> int:
        """How many records there are, or offsets, which are about as many."""
        ...

    def records(self) -> Iterator[Records]:
        """The records in their order. Raises where not all of them are there."""
        ...


@dataclass(frozen=True)
class KafkaPart:
    """A range of a partition in Kafka, with the records' `headers` if asked for."""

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
class GivenPart:
    """Records that are there already."""

    given: tuple[GivenRecords, ...]

    @property
    def size(self) -> int:
        return sum(map(len, self.given))

    def records(self) -> Iterator[Records]:
        yield from self.given


@dataclass(frozen=True)
class PartsInTurn:
    """One part after the other: what an archive holds of a partition, then what Kafka still has."""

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
        """About how many records there are."""
        return self.part.size
