"""All source topics of a stage as one source. Offsets are keyed by slot: the input's number and the partition."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from pipelines.plan.stage import Stage
from pipelines.settings import Settings
from pipelines.sources.column_timestamps import ColumnTimes
from pipelines.sources.parts import SourcePart
from pipelines.sources.topic import SourceTopic
from statestore.log.batch_log import Planned, Range, slot_of, split_slot

# Enough offsets to hold a record besides the markers of transactions.
_TAIL = 32


class StageSources:
    """Each method does what `SourceTopic`'s does, for every input. `starts` are the offsets that the plan begins at."""

    def __init__(self, stage: Stage, settings: Settings) -> None:
        kafka = settings.kafka_config()
        # Internal topics are not archived.
        archive = None if stage.upstream else settings.archive_config()
        self.topics = [
            SourceTopic(
                each.topic, kafka, accept_loss=settings.accept_loss, archive=archive, number=n, headers=each.headers
            )
            for n, each in enumerate(stage.inputs)
        ]
        self.starts = {
            slot_of(number, int(partition)): offset
            for number, each in enumerate(stage.inputs)
            for partition, offset in each.start.items()
        }
        self._times = [
            topic if each.source is None or each.source.timestamp is None else ColumnTimes(each.source, topic)
            for each, topic in zip(stage.inputs, self.topics, strict=True)
        ]

    @property
    def partitions(self) -> int:
        """How many partitions all inputs had at the last look."""
        return sum(each.topic.partitions for each in self.topics)

    def look(self) -> None:
        for topic in self.topics:
            topic.look()

    def require_same(self, planned: Planned) -> None:
        for topic in self.topics:
            topic.require_same(planned)

    def begins(self) -> dict[int, int]:
        return self._joined(lambda _, topic: topic.begins())

    def stable_ends(self) -> dict[int, int]:
        return self._joined(lambda _, topic: topic.stable_ends())

    def lags(self, positions: Mapping[int, int]) -> dict[int, int]:
        return self._joined(lambda number, topic: topic.lags(of_input(positions, number)))

    def first_at(self, time_ms: int, starts: Mapping[int, int], most: int, ends: Mapping[int, int]) -> dict[int, int]:
        """By each input's own event time, which is a column or the records' timestamp."""

        def first(number: int, _topic: SourceTopic) -> Mapping[int, int]:
            mine = of_input(starts, number)
            return self._times[number].first_at(time_ms, mine, most, of_input(ends, number)) if mine else {}

        return self._joined(first)

    def newest_time(self, number: int, ends: Mapping[int, int]) -> int:
        """The largest event time among the last records of an input's partitions; -1 if there is none."""
        topic, times = self.topics[number], self._times[number]
        begins = topic.begins()
        tails = tuple(topic.range(p, max(begins.get(p, end), end - _TAIL), end) for p, end in ends.items())
        blocks = (block for part in topic.parts(tails) for block in part.records())
        found = (
            times.timed(block)[1] if isinstance(times, ColumnTimes) else block.times.to_numpy() for block in blocks
        )
        return max((int(some.max()) for some in found if len(some)), default=-1)

    def range(self, slot: int, start: int, end: int) -> Range:
        number, partition = split_slot(slot)
        return self.topics[number].range(partition, start, end)

    def value_bytes(self, ranges: tuple[Range, ...]) -> float | None:
        sizes = [topic.value_bytes(mine) for topic, mine in self._by_topic(ranges)]
        known = [size for size in sizes if size is not None]
        return max(known) if known and len(known) == len(sizes) else None

    def deleted(self, starts: Mapping[int, int], begins: Mapping[int, int]) -> tuple[Range, ...]:
        return tuple(
            gone
            for number, topic in enumerate(self.topics)
            for gone in topic.deleted(of_input(starts, number), of_input(begins, number))
        )

    def cut_off(self, positions: Mapping[int, int], ends: Mapping[int, int]) -> tuple[Range, ...]:
        return tuple(
            gone
            for number, topic in enumerate(self.topics)
            for gone in topic.cut_off(of_input(positions, number), of_input(ends, number))
        )

    def parts(self, ranges: tuple[Range, ...]) -> tuple[SourcePart, ...]:
        return tuple(
            SourcePart(r.input, r.partition, part)
            for topic, mine in self._by_topic(ranges)
            for r, part in zip(mine, topic.parts(mine), strict=True)
        )

    def _by_topic(self, ranges: tuple[Range, ...]) -> Iterator[tuple[SourceTopic, tuple[Range, ...]]]:
        """The ranges that are not empty, for each topic that has some."""
        for number, topic in enumerate(self.topics):
            if mine := tuple(r for r in ranges if r.input == number and r.offsets):
                yield topic, mine

    def _joined(self, ask: Callable[[int, SourceTopic], Mapping[int, int]]) -> dict[int, int]:
        return {
            slot_of(number, partition): offset
            for number, topic in enumerate(self.topics)
            for partition, offset in ask(number, topic).items()
        }


def of_input(offsets: Mapping[int, int], number: int) -> dict[int, int]:
    """The offsets of one input, by partition."""
    split = ((*split_slot(slot), offset) for slot, offset in offsets.items())
    return {partition: offset for each, partition, offset in split if each == number}
