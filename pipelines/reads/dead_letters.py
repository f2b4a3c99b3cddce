"""Reads a pipeline's dead-letter topic."""

from __future__ import annotations

import re
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any

from pipelines.config import names
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import PipelineDefinition
from statestore.config import KafkaConfig
from statestore.kafka.admin import Admin, is_same_id
from statestore.kafka.reader import Reader

Letter = dict[str, Any]
# How far back `count_reasons` reads. A commit's marker takes an offset too.
COUNTED_OFFSETS = 100_000
# The parts of a reason that cannot quote the record: an exception's class, Spark's error class, or the failing column.
_KIND = re.compile(r"user code failed: [\w.]+|expression failed: (\[[A-Z_.]+\]|cannot compute [^:;]+)|[^:]+")


def read_letters(
    row: PipelineDefinition, kafka: KafkaConfig, *, settled: bool = False, offsets_max: int | None = None
) -> Iterator[Letter]:
    """Yield the committed records of the pipeline's dead-letter topic as dicts, oldest first.

    `query` is None in those that release 0.1.0 wrote. The source partition and offset are None if no single source
    record was the cause. `replayed` says whether the record was resubmitted to its query; with `settled`, an open
    transaction that resubmits records is waited for. `offsets_max` limits the read to the topic's newest offsets.
    """
    topic, reader = names.dead_letter_topic(row.name), Reader(kafka)
    queries = {each.stage.name: each.stage.query for each in deployed_stages(row)}
    replayed = _replayed(row.name, reader, Admin(kafka), settled=settled)
    start, end = reader.begin_and_end(topic, 0)[0], reader.stable_end(topic, 0)
    for records in reader.read(topic, 0, start=max(start, end - (offsets_max or end)), end=end):
        for record in records:
            headers = {name: (value or b"").decode(errors="replace") for name, value in record.headers}
            stage = headers.get("query")
            yield {
                "offset": record.offset,
                "query": stage and queries.get(stage, stage),
                "stage": stage,
                "reason": headers.get("reason", ""),
                "source_topic": headers.get("source-topic"),
                "source_partition": _number(headers.get("source-partition", "")),
                "source_offset": _number(headers.get("source-offset", "")),
                "time_ms": record.timestamp_ms,
                **_payload("key", record.key),
                **_payload("value", record.value),
                "cut_from_bytes": _number(headers.get("cut-from-bytes", "")),
                "replayed": record.offset in replayed,
            }


def count_reasons(
    row: PipelineDefinition,
    kafka: KafkaConfig,
    *,
    newest: int = COUNTED_OFFSETS,
    is_handled: Callable[[Letter], bool] = itemgetter("replayed"),
) -> dict[str, int]:
    """Count the `newest` dead letters by the category of their reason, most frequent first, without handled ones."""
    letters = read_letters(row, kafka, offsets_max=COUNTED_OFFSETS) if deployed_stages(row) else ()
    kinds = [None if is_handled(each) else kind_of(each["reason"]) for each in letters]
    return dict(Counter(filter(None, kinds[-newest:])).most_common())


def _replayed(pipeline: str, reader: Reader, admin: Admin, *, settled: bool) -> set[int]:
    letters, topic = names.dead_letter_topic(pipeline), names.replay_topic(pipeline)
    found = admin.describe([letters, topic])
    if len(found) < 2:
        return set()
    # Imported late, because it loads Arrow, and most pipelines have no replays.
    from pipelines.sources.replays import read_corrections

    start, end = reader.begin_and_end(topic, 0)[0], None if settled else reader.stable_end(topic, 0)
    addresses = (each.address for each in read_corrections(reader, topic, start=start, end=end))
    return {each.letter for each in addresses if is_same_id(each.letters_topic_id, found[letters].topic_id)}


def kind_of(reason: str) -> str:
    """The category of a dead letter's reason: its beginning, without the message that may quote the record."""
    found = _KIND.match(reason)
    return "no reason given" if found is None else found[0]


def _number(text: str) -> int | None:
    return int(text) if text.isdecimal() else None


def _payload(name: str, raw: bytes | None) -> dict[str, str | None]:
    try:
        return {name: None if raw is None else raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(raw or b"").decode()}
