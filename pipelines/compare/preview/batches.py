"""Cuts a query's input into the batches of a preview. Both sides get the same ones.

Each batch is part of one of `STEPS` steps. A step of a table that the side itself has written ends at the version that the
table had after its writer's same step, so that the records of one step reach the end of a chain together.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.entries import kafka_offsets
from pipelines.checkpoint.source_lines import by_source, source_keys, with_offset
from pipelines.compare.case import Offsets
from pipelines.compare.preview.case import STEPS, Start, Versions
from pipelines.compare.preview.outputs import key_of
from pipelines.scripts.compiler.catalyst.sources import logged_sources
from pipelines.spark.hadoop import Folder
from pipelines.tables.sources import TableOffset, TableStream


class Batch(NamedTuple):
    """`starts` and `ends` have each source's line of the offset log, by its key."""

    step: int
    starts: Mapping[str, str]
    ends: Mapping[str, str]


class _Topics:
    """A Kafka source. `line` is its position."""

    def __init__(self, line: str, ends: Sequence[Offsets]) -> None:
        self.line, self._ends = line, ends
        self.records = 0

    def pass_gap(self) -> None:
        pass

    def advance(self, step: int) -> bool:
        """Move towards the end of the step. False if it is there."""
        now, ends = kafka_offsets([self.line]), self._ends[step]
        then = {
            topic: {str(partition): max(at, ends[topic, partition]) for partition, at in each.items()}
            for topic, each in now.items()
        }
        records = sum(then[topic][str(partition)] - at for topic in now for partition, at in now[topic].items())
        if records:
            self.line = with_offset(self.line, then)
            self.records += records
        return records > 0


class _Table:
    """A Delta source. `is_first` says that its line is from before the query's first batch."""

    def __init__(
        self, session: SparkSession, options: Mapping[str, str], line: str, versions: Versions, *, is_first: bool
    ) -> None:
        stream, offset = TableStream(session, options), TableOffset.in_line(line)
        assert offset is not None
        self._stream = stream
        written = versions.get(key_of(Folder(session, stream.path).url()))
        if written is None:
            count = stream.newest_version() + 1 - offset.version
            self._ends = [offset.version - 1 - (-count * (step + 1) // STEPS) for step in range(STEPS)]
        else:
            self._ends = list(written[1:])
            if is_first and (offset.last_read > written[0] or written[0] < 0):
                # It began with rows that the side writes again, perhaps to a table of its own.
                offset = TableOffset.before_content(stream.table_id(), written[0])
        self._offset, self.line = offset, offset.as_line(line)
        self._gaps = stream.gaps_ahead(offset)
        self._first = offset

    def pass_gap(self) -> None:
        """Move past the versions that a rewind has undone, if they are next."""
        while self._gaps and self._offset.version > self._gaps[0].kept and not self._offset.is_content:
            self._move_after(self._gaps.pop(0).last)

    def advance(self, step: int) -> bool:
        """Move towards the end of the step, but not into a gap. False if it is there."""
        end = min([self._ends[step], *(max(gap.kept, self._offset.version) for gap in self._gaps[:1])])
        if end < self._offset.version:
            return False
        self._move_after(end)
        return True

    def _move_after(self, version: int) -> None:
        self._offset = TableOffset(self._offset.table_id, version + 1)
        self.line = self._offset.as_line(self.line)

    @property
    def records(self) -> int:
        """The rows that the commits after its start have added, according to the log."""
        return self._stream.records(self._first, self._offset)


class Batches:
    """The input of a query from its `start`. `versions` are those of the tables that the side has written."""

    def __init__(self, frame: DataFrame, start: Start, versions: Versions, *, is_first: bool) -> None:
        sources, lines = logged_sources(frame), by_source(start.lines)
        self._sources: dict[str, _Topics | _Table] = {}
        for key, source in zip(source_keys([each.name for each in sources], start.lines), sources, strict=True):
            if source.format == "kafka":
                self._sources[key] = _Topics(lines[key], start.kafka_ends)
            else:
                self._sources[key] = _Table(frame.sparkSession, source.options, lines[key], versions, is_first=is_first)

    def __iter__(self) -> Iterator[Batch]:
        for step in range(STEPS):
            while True:
                for source in self._sources.values():
                    source.pass_gap()
                starts = self._lines()
                has_input = [each.advance(step) for each in self._sources.values()]
                if not any(has_input):
                    break
                yield Batch(step, starts, self._lines())

    @property
    def records(self) -> int:
        """Those of the batches so far."""
        return sum(each.records for each in self._sources.values())

    def _lines(self) -> dict[str, str]:
        return {key: each.line for key, each in self._sources.items()}
