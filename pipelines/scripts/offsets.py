"""Where a new query starts to read: as its source options say, or where its Spark checkpoint ends."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from pyspark.sql import SparkSession

from pipelines.plan.stage import StageInput
from pipelines.scripts.definition import CHECKPOINT, EARLIEST, LATEST
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin

_LATEST, _EARLIEST = -1, -2
# Offsets by topic, then by partition number as text.
SourceOffsets = dict[str, dict[str, int]]


@dataclass(frozen=True)
class SparkCheckpoint:
    """What Spark has committed: the next offsets of each source, and the id of its next batch."""

    sources: tuple[SourceOffsets, ...]
    next_batch: int
    has_state: bool


def read_checkpoint(session: SparkSession, location: str) -> SparkCheckpoint | None:
    """The checkpoint at a location, read through Hadoop like Spark does. None if Spark has not run there."""
    java: Any = session._jvm
    root = java.org.apache.hadoop.fs.Path(location)
    files = root.getFileSystem(session._jsparkSession.sessionState().newHadoopConf())

    def path(name: str) -> Any:
        return java.org.apache.hadoop.fs.Path(root, name)

    def numbers(folder: str) -> list[int]:
        names = (
            [each.getPath().getName() for each in files.listStatus(path(folder))] if files.exists(path(folder)) else []
        )
        return sorted(int(name) for name in names if name.isdigit())

    def lines(name: str) -> list[str]:
        stream = files.open(path(name))
        try:
            return bytes(stream.readAllBytes()).decode().splitlines()
        finally:
            stream.close()

    if commits := numbers("commits"):
        # After a version line and the batch's metadata, each source has one line.
        texts, next_batch = lines(f"offsets/{commits[-1]}")[2:], commits[-1] + 1
    else:
        # Spark has resolved the starting offsets, but has finished no batch.
        texts, next_batch = [lines(f"sources/{n}/0")[-1] for n in numbers("sources") if numbers(f"sources/{n}")], 0
    sources = tuple(json.loads(text[text.index("{") :]) for text in texts if "{" in text)
    return SparkCheckpoint(sources, next_batch, bool(commits and numbers("state"))) if sources else None


def with_starts(
    inputs: Sequence[StageInput],
    options: Sequence[Mapping[str, str]],
    checkpoint: SparkCheckpoint | None,
    start_from: str,
    admin: Admin,
) -> tuple[StageInput, ...]:
    """The inputs with their first offsets. Raises `InvalidInput` for a checkpoint with state, unless `start_from` is given."""
    if checkpoint is not None and checkpoint.has_state and not start_from:
        raise InvalidInput(
            "the query's checkpointLocation holds Spark's state, which Rollforward cannot import",
            hint=f"deploy with --start-from {EARLIEST} to rebuild the state from the topics, or with --start-from "
            f"{CHECKPOINT} or {LATEST} to continue with empty state",
        )
    if checkpoint is not None and checkpoint.has_state and start_from != CHECKPOINT:
        checkpoint, options = None, [{"startingoffsets": start_from}] * len(inputs)
    started = []
    for number, (each, given) in enumerate(zip(inputs, options, strict=True)):
        if checkpoint is None:
            start = _from_options(each.topic, given, admin)
        else:
            # Two sources may read one topic. Spark lists them in the order of the plan, as our inputs are.
            earlier = sum(other.topic == each.topic for other in inputs[:number])
            found = [source[each.topic] for source in checkpoint.sources if each.topic in source]
            # Spark reads a topic that its checkpoint lacks from the beginning.
            start = found[min(earlier, len(found) - 1)] if found else {}
        started.append(replace(each, start=start))
    return tuple(started)


def _from_options(topic: str, options: Mapping[str, str], admin: Admin) -> dict[str, int]:
    partitions = admin.describe([topic])[topic].partitions
    numbers = [str(number) for number in range(partitions)]
    ends = admin.stable_ends(topic, partitions=partitions)
    if "startingtimestamp" in options or "startingoffsetsbytimestamp" in options:
        if "startingtimestamp" in options:
            times = dict.fromkeys(numbers, int(options["startingtimestamp"]))
        else:
            times = _by_partition("startingOffsetsByTimestamp", options, topic, numbers)
        at = {time: admin.at_time(topic, time, partitions=partitions) for time in set(times.values())}
        return {number: at[time][int(number)] for number, time in times.items()}
    wanted = options.get("startingoffsets", LATEST).strip().lower()
    if wanted in (EARLIEST, LATEST):
        offsets = dict.fromkeys(numbers, _EARLIEST if wanted == EARLIEST else _LATEST)
    else:
        offsets = _by_partition("startingOffsets", options, topic, numbers)
    return {n: ends[int(n)] if offset == _LATEST else offset for n, offset in offsets.items() if offset != _EARLIEST}


def _by_partition(option: str, options: Mapping[str, str], topic: str, numbers: list[str]) -> dict[str, int]:
    try:
        given = json.loads(options[option.lower()])[topic]
        values = {number: int(given[number]) for number in numbers}
    except (ValueError, KeyError, TypeError):
        values = None
    if values is None or min(values.values()) < _EARLIEST:
        example = json.dumps({topic: dict.fromkeys(numbers[:3], 0)})
        raise InvalidInput(
            f"{option} must give a number for every partition of the topic",
            topic=topic,
            partitions=len(numbers),
            hint=f"write it like {example}",
        )
    return values
