"""Confirms an event time once a query has read all that its topics held when the time was first seen.

A SQL sink needs that, because a result record does not say which batch wrote it. So does a script with a rate limit, one of
whose partitions can be behind the watermark. A busy query is never caught up, but it passes the ends that were noted earlier.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass

from pipelines.metastore.deploy import DeployedStage
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader, StableReader
from statestore.log.batch_log import BatchesLog

# Offsets by topic and partition.
Offsets = Mapping[str, Mapping[int, int]]


def logs_of(chain: Sequence[DeployedStage], reader: StableReader) -> list[BatchesLog]:
    """The batch log of each of a query's stages."""
    return [BatchesLog(reader, each.batches_topic, tasks=each.stage.tasks) for each in chain]


def finished_offsets(chain: Sequence[DeployedStage], reader: StableReader) -> Offsets:
    """The input offsets after the last batch that all of the query's stages have finished."""
    logs = logs_of(chain, reader)
    planned, found = logs[0].planned(), dict[str, dict[int, int]]()
    if planned is not None:
        is_done = planned.batch <= logs[-1].done()
        for each in (each for each in planned.ranges if each.input in chain[0].stage.read_inputs):
            offsets, offset = found.setdefault(each.topic, {}), each.end if is_done else each.start
            offsets[each.partition] = min(offset, offsets.get(each.partition, offset))
    return found


def input_ends(first: DeployedStage, reader: StableReader) -> Offsets:
    """The ends of the stage's topics. Unlike the stable ends, they include records whose commit markers are on their way."""
    topics = Admin(reader.config, share_with=reader).describe([each.topic for each in first.stage.read_inputs.values()])
    bounds = Reader(reader.config, reader).begins_and_ends
    return {
        name: {n: end for n, (_, end) in bounds(name, range(topic.partitions)).items()}
        for name, topic in topics.items()
    }


def has_passed(finished: Offsets, ends: Offsets, reader: StableReader) -> bool:
    """Whether no record lies, or can still be committed, between the `finished` offsets and the `ends`."""
    for topic, partitions in ends.items():
        stable, offsets = reader.begins_and_ends(topic, list(partitions)), finished.get(topic, {})
        if any(stable[n][1] < end for n, end in partitions.items()):
            return False
        unread = {n: (max(stable[n][0], offsets.get(n, 0)), end) for n, end in partitions.items()}
        if reader.first_records(topic, {n: span for n, span in unread.items() if span[0] < span[1]}):
            return False
    return True


@dataclass(frozen=True)
class _Mark:
    time_ms: int
    ends: Offsets
    history: Hashable


class InputMarks:
    """Keeps at most two marks per query, in memory: one that it has passed, and the next. Losing them only delays an answer."""

    def __init__(self) -> None:
        self._marks: dict[str, list[_Mark]] = {}

    def confirmed_ms(
        self, first: DeployedStage, finished: Offsets, time_ms: int, history: Hashable, reader: StableReader
    ) -> int | None:
        """Note `time_ms` for the query that begins with `first`, and return the latest time that is confirmed, if any.

        `history` changes whenever earlier results may have changed, which makes the earlier marks void.
        """
        marks = [mark for mark in self._marks.get(first.batches_topic_id, ()) if mark.history == history]
        marks.append(_Mark(time_ms, input_ends(first, reader), history))
        passed = next((at for at in reversed(range(len(marks))) if has_passed(finished, marks[at].ends, reader)), None)
        self._marks[first.batches_topic_id] = marks[:1] if passed is None else marks[passed : passed + 2]
        return None if passed is None else min(time_ms, marks[passed].time_ms)
