"""Finds the event time up to which a SQL sink has copied its query's results.

A result record does not say which batch wrote it. So each read notes the query's complete time with the ends of its topic,
and a later read reports that time once the sink has passed those ends. A busy sink is never caught up, but it passes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from pipelines.metastore.deploy import DeployedStage
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader, StableReader
from statestore.log.batch_log import BatchesLog


@dataclass(frozen=True)
class _Mark:
    """The records before the `ends` of the partitions hold all results up to `complete_ms`."""

    complete_ms: int
    ends: Mapping[int, int]


class SinkMarks:
    """Keeps at most two marks per sink, in memory: one that it has passed, and the next. Losing them only delays an answer."""

    def __init__(self) -> None:
        self._marks: dict[tuple[str, int], list[_Mark]] = {}

    def copied_until_ms(self, sink: DeployedStage, revision: int, complete_ms: int, reader: StableReader) -> int | None:
        """How much of its query's `complete_ms` the sink is known to have written; None if nothing."""
        topic, key = sink.stage.inputs[0].topic, (sink.batches_topic_id, revision)
        found = Admin(reader.config, share_with=reader).describe([topic]).get(topic)
        if found is None:
            return None
        # Unlike the stable ends, these include results whose commit markers are still on their way.
        bounds = Reader(reader.config, reader).begins_and_ends(topic, range(found.partitions))
        stable, written = reader.begins_and_ends(topic, list(bounds)), _written(sink, reader)

        def is_passed(mark: _Mark) -> bool:
            if any(stable[n][1] < end for n, end in mark.ends.items()):
                return False
            unread = {n: (max(bounds[n][0], written.get(n, 0)), end) for n, end in mark.ends.items()}
            return not reader.first_records(topic, {n: span for n, span in unread.items() if span[0] < span[1]})

        # A later time is from before a rewind or a reset.
        marks = [mark for mark in self._marks.get(key, ()) if mark.complete_ms <= complete_ms]
        marks.append(_Mark(complete_ms, {n: end for n, (_, end) in bounds.items()}))
        passed = next((at for at in reversed(range(len(marks))) if is_passed(marks[at])), None)
        self._marks[key] = marks[:1] if passed is None else marks[passed : passed + 2]
        return None if passed is None else marks[passed].complete_ms


def _written(sink: DeployedStage, reader: StableReader) -> dict[int, int]:
    """The offset after the sink's last finished batch, by partition."""
    planned, done = BatchesLog(reader, sink.batches_topic, tasks=sink.stage.tasks).planned_and_done()
    if planned is None:
        return {}
    return {each.partition: each.end if planned.batch <= done else each.start for each in planned.ranges}
