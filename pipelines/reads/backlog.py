"""Measures what each query of a pipeline has not processed yet.

Only records that a `read_committed` consumer can get are unread: transaction markers, aborted records and the gaps of
compaction are not, and neither is an open transaction.
"""

import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pipelines.config import names
from pipelines.metastore.positions import Position, read_positions
from pipelines.metastore.registry import BatchRow, PipelineDefinition, Registry
from pipelines.plan.stage import Stage, stage_from_json
from pipelines.reads.table_writers import TableWriters
from pipelines.scripts.deployment.definition import QueryRecord, Script, SourceKind
from statestore.config import KafkaConfig
from statestore.kafka.admin import Admin, Topic, is_same_id
from statestore.kafka.reader import StableReader
from statestore.log.batch_log import BatchesLog, Range, slot_of_label, split_slot

# The next offset to read, by source topic and partition.
_Positions = dict[str, dict[int, int]]
# A query's stages, each with its batches topic.
_Stages = Sequence[tuple[Stage, str]]
# The partitions that a query reads of each topic; None for all.
_Assigned = Mapping[str, set[int] | None]
# Spark reports an idle query every ten seconds.
_IDLE_REPORT_S_MAX = 30.0


@dataclass(frozen=True)
class Backlog:
    """The offsets from a query's next records to the ends of its topics, and the least timestamp of those next records.

    `error` says why one of them is unknown. `is_measurable` is False if that is no fault, but lies in the kind of
    source. With `is_estimate`, the offsets include rows of tables. `parts` has them by partition or upstream query.
    """

    offsets: int | None = None
    oldest_ms: int | None = None
    error: str = ""
    is_measurable: bool = True
    is_estimate: bool = False
    parts: Mapping[str, int] = field(default_factory=dict)


class BacklogReader(StableReader):
    """Reads the backlogs of pipelines. Thread-safe. `has_answered` says whether Kafka has answered any request.

    Without a `registry`, a query on Spark is measured only against Kafka, from its batch report.
    """

    _fetch_bytes = 64 * 1024

    def __init__(self, kafka: KafkaConfig, registry: Registry | None = None) -> None:
        super().__init__(kafka)
        self.has_answered = False
        self._topics = Admin(kafka, share_with=self)
        self._registry = registry
        self._writers = None if registry is None else TableWriters(registry)

    def backlogs(self, row: PipelineDefinition, reports: Mapping[str, BatchRow]) -> dict[str, Backlog]:
        """The backlog of each query, given their newest batch reports. Raises `Unavailable` if Kafka does not answer."""
        chains: dict[str, list[tuple[Stage, str]]] = {}
        for entry in row.queries:
            stage = stage_from_json(entry["plan"])
            batches = names.batches_topic(row.name, stage.name, entry.get("generation", 0))
            chains.setdefault(stage.query, []).append((stage, batches))
        found = {name: self._of_stages(stages, reports.get(name)) for name, stages in chains.items()}
        queries = () if row.script is None else Script.from_json(row.script).queries
        if on_spark := [query for query in queries if query.name not in found]:
            positions = {} if self._registry is None else read_positions(self._registry.engine, row)
            for query in on_spark:
                position = with_report(positions.get(query.name, Position()), query, reports.get(query.name))
                found[query.name] = self.of_spark_query(query, position)
        return found

    def _describe(self, topics: Sequence[str]) -> dict[str, Topic]:
        found = self._topics.describe(topics)
        self.has_answered = True
        return found

    def _of_stages(self, stages: _Stages, report: BatchRow | None) -> Backlog:
        inputs = stages[0][0].read_inputs
        sources = [each.topic for each in stages[0][0].inputs]
        topics = self._describe(list({*(each.topic for each in inputs.values()), *(batches for _, batches in stages)}))
        has_log = all(batches in topics for _, batches in stages)
        finished = list(self._finished_ranges(stages) if has_log else _reported_ranges(sources, report))
        # The starting offsets apply only to the first batch.
        positions: _Positions = {
            each.topic: {int(n): at for n, at in each.start.items() if not finished} for each in inputs.values()
        }
        for done in (each for each in finished if each.input in inputs):
            if done.topic in topics and done.topic_id and not is_same_id(done.topic_id, topics[done.topic].topic_id):
                return Backlog(error=f"the source topic {done.topic} was deleted and recreated")
            if done.topic in positions:
                positions[done.topic][done.partition] = done.end
        return self._backlog(positions, topics, {})

    def _finished_ranges(self, stages: _Stages) -> Iterator[Range]:
        """For each source partition, a range that ends where the newest batch that all stages have finished ends."""
        first, *later = (BatchesLog(self, batches, tasks=stage.tasks) for stage, batches in stages)
        planned, done = first.planned_and_done()
        if planned is None:
            return
        is_done = planned.batch <= (later[-1].done() if later else done)
        # A topic may be several inputs. The one that is furthest behind comes last.
        for each in sorted(planned.ranges, key=lambda each: -(each.end if is_done else each.start)):
            yield each if is_done else replace(each, end=each.start)

    def of_spark_query(self, query: QueryRecord, position: Position) -> Backlog:
        """The backlog of a query that Spark runs. If only some sources can be measured, it is theirs, unless that is 0."""
        found = [self._of_table(table, position) for table in query.tables]
        # An earlier release recorded only the topics.
        sources = query.sources or [(SourceKind.SUBSCRIBE, topic) for topic in query.topics]
        if assigned := self._assigned(sources, position):
            starts = dict(query.latest_offsets or ())
            positions = {topic: dict(enumerate(starts.get(topic, ()))) for topic in assigned}
            for topic, known in positions.items():
                known.update({int(n): at for n, at in position.offsets.get(topic, {}).items()})
            found.append(self._backlog(positions, self._describe(list(assigned)), assigned))
        if not found or any(kind == SourceKind.OTHER for kind, _ in sources):
            found.append(Backlog(error="only Spark can see the end of its source", is_measurable=False))
        backlog = _combined(found)
        # What Spark left unread stays unread, but that it left nothing holds only for a moment.
        is_valid = position.behind or time.time() - position.at < _IDLE_REPORT_S_MAX
        if not backlog.is_measurable and position.behind is not None and is_valid:
            error = backlog.error if position.behind else ""
            return Backlog(position.behind, error=error, parts={"all": position.behind})
        return backlog

    def _assigned(self, sources: Sequence[tuple[str, str]], position: Position) -> _Assigned:
        whole: list[str] = []
        some: dict[str, set[int]] = {}
        for kind, value in sources:
            if kind == SourceKind.SUBSCRIBE:
                whole += filter(None, map(str.strip, value.split(",")))
            elif kind == SourceKind.PATTERN:
                whole += self._matching(value, position)
            elif kind == SourceKind.ASSIGN:
                for topic, partitions in json.loads(value).items():
                    some.setdefault(topic, set()).update(partitions)
        return {**some, **dict.fromkeys(whole)}

    def _matching(self, pattern: str, position: Position) -> list[str]:
        topics = [topic for topic in self._topics.topics() if not topic.startswith("__")]
        try:
            return [topic for topic in topics if re.fullmatch(pattern, topic)]
        except re.error:
            # Only Java knows the syntax, so take the topics that Spark has found.
            return [topic for topic in topics if topic in position.offsets]

    def _of_table(self, table: str, position: Position) -> Backlog:
        if self._writers is None or not (writers := self._writers.of(table)):
            return Backlog(error=f"no deployed query is known to write {table}", is_measurable=False)
        if (since := position.read_until) is None:
            return Backlog(error=f"Spark has not reported how much of {table} is read", is_measurable=False)
        written = {f"{name}.{query.name}": self._writers.written(name, query, since=since) for name, query in writers}
        parts = {name: each.rows for name, each in written.items()}
        times = [round(each.first_at * 1000) for each in written.values() if each.first_at is not None]
        return Backlog(sum(parts.values()), min(times, default=None), is_estimate=True, parts=parts)

    def _backlog(self, positions: _Positions, topics: Mapping[str, Topic], assigned: _Assigned) -> Backlog:
        """The backlog from these positions on. A partition without a position is wholly unread."""
        parts: dict[str, int] = {}
        times: list[int] = []
        for topic, known in positions.items():
            if topic not in topics:
                return Backlog(error=f"the source topic {topic} does not exist")
            bounds = self.begins_and_ends(topic, range(topics[topic].partitions))
            bounds = {n: both for n, both in bounds.items() if n in (assigned.get(topic) or bounds)}
            unread = {n: (max(begin, known.get(n, 0)), end) for n, (begin, end) in bounds.items()}
            # Deleted records that were never read still count: an archive may have them.
            parts |= {f"{topic}-{n}": max(0, begin - known.get(n, begin)) for n, (begin, _) in bounds.items()}
            for partition, record in self.first_records(topic, unread).items():
                parts[f"{topic}-{partition}"] += bounds[partition][1] - record.offset
                if record.timestamp_ms >= 0:
                    times.append(record.timestamp_ms)
        offsets = sum(parts.values())
        error = "the unread records were deleted, or have no timestamp" if offsets and not times else ""
        return Backlog(offsets, min(times, default=None), error, parts=parts)


def with_report(position: Position, query: QueryRecord, report: BatchRow | None) -> Position:
    """The position of a query on Spark, advanced by its newest batch report unless that is older."""
    if position.fresh_at_ms != query.fresh_at_ms:
        return Position()
    if report is None or report.finished_at < position.at:
        return position
    offsets = {topic: dict(ends) for topic, ends in position.offsets.items()}
    for done in _reported_ranges(query.topics, report):
        ends = offsets.setdefault(done.topic, {})
        ends[str(done.partition)] = max(done.end, ends.get(str(done.partition), 0))
    return replace(position, offsets=offsets)


def _combined(sources: Sequence[Backlog]) -> Backlog:
    parts = {name: lag for each in sources for name, lag in each.parts.items()}
    for each in sources:
        if each.offsets is None and (each.is_measurable or not any(parts.values())):
            return each
    return Backlog(
        sum(parts.values()),
        min((each.oldest_ms for each in sources if each.oldest_ms is not None), default=None),
        next((each.error for each in sources if each.error), ""),
        is_estimate=any(each.is_estimate for each in sources),
        parts=parts,
    )


def _reported_ranges(sources: Sequence[str], report: BatchRow | None) -> Iterator[Range]:
    """The offset ranges in a batch report of a query that reads these topics. They have no topic ids."""
    for label, (start, end) in ({} if report is None else report.offsets).items():
        number, partition = split_slot(slot_of_label(label))
        if number < len(sources):
            yield Range(sources[number], "", partition, start, end, number)
