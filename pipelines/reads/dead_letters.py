"""Reads a pipeline's dead-letter topic."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from pipelines.config import names
from pipelines.metastore.deploy import DeployedStage, deployed_stages
from pipelines.metastore.registry import PipelineDefinition
from pipelines.sources.letters import Letter as Letter
from pipelines.sources.letters import letter_of, source_of
from pipelines.sources.rereads import Reread, read_rereads
from statestore.config import KafkaConfig
from statestore.kafka.admin import Admin, is_same_id
from statestore.kafka.reader import Reader

# How far back `count_reasons` reads. A commit's marker takes an offset too.
COUNTED_OFFSETS = 100_000
# The parts of a reason that cannot quote the record: an exception's class, Spark's error class, or the failing column.
_KIND = re.compile(r"user code failed: [\w.]+|expression failed: (\[[A-Z_.]+\]|cannot compute [^:;]+)|[^:]+")


def read_letters(
    row: PipelineDefinition, kafka: KafkaConfig, *, settled: bool = False, offsets_max: int | None = None
) -> Iterator[Letter]:
    """Yield the committed records of the pipeline's dead-letter topic as dicts, oldest first.

    `query` is None in those that release 0.1.0 wrote. The source partition and offset are None if no single source
    record was the cause. `replayed` says whether the record was resubmitted to its query. `superseded` says that the
    query has since gone back to read the record again, or was deployed anew. With `settled`, an open transaction that
    changes either is waited for. `offsets_max` limits the read to the topic's newest offsets.
    """
    topic, reader = names.dead_letter_topic(row.name), Reader(kafka)
    stages = {each.stage.name: each for each in deployed_stages(row)}
    topic_id, replayed, rereads = _replay_log(row.name, reader, Admin(kafka), settled=settled)

    def is_superseded(letter: Letter, deployment: str | None) -> bool:
        if deployment and letter["stage"] in stages and not is_same_id(deployment, stages[letter["stage"]].identity):
            return True
        query = letter["query"] or only_reader(stages.values(), letter["source_topic"])
        return letter["source_offset"] is not None and any(
            each.supersedes(topic_id, letter["offset"], *source_of(letter)) for each in rereads.get(query or "", ())
        )

    start, end = reader.begin_and_end(topic, 0)[0], reader.stable_end(topic, 0)
    for records in reader.read(topic, 0, start=max(start, end - (offsets_max or end)), end=end):
        for letter in map(letter_of, records):
            stage, deployment = letter["stage"], letter.pop("deployment")
            letter["query"] = stages[stage].stage.query if stage in stages else stage
            letter["replayed"] = letter["offset"] in replayed
            letter["superseded"] = is_superseded(letter, deployment)
            yield letter


def only_reader(stages: Iterable[DeployedStage], topic: str) -> str | None:
    """The name of the only query that reads the topic; None if there is not exactly one.

    Needed because dead letters of release 0.1.0 do not name their query.
    """
    readers = [each.stage.query for each in stages if any(source.topic == topic for source in each.stage.inputs)]
    return readers[0] if len(readers) == 1 else None


def is_closed(letter: Letter) -> bool:
    """Whether a letter was replayed or superseded."""
    return bool(letter["replayed"] or letter["superseded"])


def count_reasons(
    row: PipelineDefinition,
    kafka: KafkaConfig,
    *,
    newest: int = COUNTED_OFFSETS,
    is_handled: Callable[[Letter], bool] = is_closed,
) -> dict[str, int]:
    """Count the `newest` dead letters by the category of their reason, most frequent first, without handled ones."""
    letters = read_letters(row, kafka, offsets_max=COUNTED_OFFSETS) if deployed_stages(row) else ()
    kinds = [None if is_handled(each) else kind_of(each["reason"]) for each in letters]
    return dict(Counter(filter(None, kinds[-newest:])).most_common())


def _replay_log(
    pipeline: str, reader: Reader, admin: Admin, *, settled: bool
) -> tuple[str, set[int], dict[str, list[Reread]]]:
    """The dead-letter topic's id, the offsets of its replayed letters, and each query's rereads."""
    letters, topic = names.dead_letter_topic(pipeline), names.replay_topic(pipeline)
    found = admin.describe([letters, topic])
    if len(found) < 2:
        return "", set(), {}
    # Imported late, because it loads Arrow, and most pipelines have no replays.
    from pipelines.sources.replays import read_corrections

    start, end = reader.begin_and_end(topic, 0)[0], None if settled else reader.stable_end(topic, 0)
    addresses = (each.address for each in read_corrections(reader, topic, start=start, end=end))
    topic_id = found[letters].topic_id
    replayed = {each.letter for each in addresses if is_same_id(each.letters_topic_id, topic_id)}
    return topic_id, replayed, read_rereads(reader, topic, start=start, end=end)


def kind_of(reason: str) -> str:
    """The category of a dead letter's reason: its beginning, without the message that may quote the record."""
    found = _KIND.match(reason)
    return "no reason given" if found is None else found[0]
