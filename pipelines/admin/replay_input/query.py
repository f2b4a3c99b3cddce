"""The source offsets at which a query continues from a past batch, after a rewind or as a clone."""

from collections.abc import Iterator, Mapping

import structlog

from pipelines.admin.replay_input.start import ReplayStart
from pipelines.admin.replay_input.topic import TopicInput
from pipelines.plan.sql_plan import sql_plan_of
from pipelines.plan.stage import Stage
from pipelines.reads.as_of import PastVersion
from pipelines.sources.removed import removed_ranges
from statestore.errors import InvalidInput, Unrecoverable
from statestore.kafka.admin import Admin, is_same_id
from statestore.kafka.reader import Reader
from statestore.log.batch_log import Planned, Range, inputs_in, slot_of
from statestore.runtime.clock import now_ms
from statestore.snapshots.compaction import CompactionHistory
from statestore.snapshots.points import PointStore

log = structlog.get_logger()
# Next offsets, keyed by slot as a string.
Offsets = Mapping[str, int]

_START_AGAIN = "deploy a script with `--replace --start-fresh QUERY`, or SQL under another name"


class QueryInputs:
    """The source topics of a query's first stage, whose newest batch is `now`. It can check many past batches.

    `history` and `start` are as in `TopicInput`. Each `at_ms` is the time at which the query was at the `offsets`.
    """

    def __init__(
        self,
        stage: Stage,
        now: Planned,
        admin: Admin,
        history: CompactionHistory | None = None,
        start: ReplayStart | None = None,
    ) -> None:
        self._stage = stage
        self._now = now
        self._admin = admin
        self._plan = sql_plan_of(stage)
        self._topics = {
            number: TopicInput(admin, each.topic, history, start) for number, each in stage.read_inputs.items()
        }

    def ranges(self, offsets: Offsets) -> tuple[Range, ...]:
        """An empty range at each partition's offset. Raises `Unrecoverable` if a topic is missing or was recreated."""
        read = [r for ranges in self._by_input(offsets).values() for r in ranges]
        removed = removed_ranges(self._stage, {int(slot): at for slot, at in offsets.items()}, self._admin)
        return tuple(sorted([*read, *removed], key=lambda r: r.slot))

    def _by_input(self, offsets: Offsets) -> dict[int, list[Range]]:
        """Leaves out a topic that the query has yet to begin. One that was added after `offsets` starts at 0."""
        begun = _inputs_in(offsets) | {r.input for r in self._now.ranges}
        by_input = {}
        for number in sorted(begun & self._topics.keys()):
            name, found = self._topics[number].name, self._topics[number].found
            recorded = {r.topic_id for r in self._now.ranges if r.input == number}
            if found is None or not all(is_same_id(each, found.topic_id) for each in recorded):
                raise Unrecoverable(
                    "source topic is missing or was recreated, so the stored offsets are no longer valid",
                    topic=name,
                    hint=_START_AGAIN,
                )
            starts = [offsets.get(str(slot_of(number, p)), 0) for p in range(found.partitions)]
            by_input[number] = [Range(name, found.topic_id, p, at, at, number) for p, at in enumerate(starts)]
        return by_input

    def removed_since(self, offsets: Offsets) -> list[str]:
        """The topics that the query read at these offsets, and that its deployed code does not read."""
        return [self._stage.inputs[number].topic for number in sorted(_inputs_in(offsets) - self._topics.keys())]

    def compacted_streams(self, at_ms: int) -> list[str]:
        """The topics that have been compacted since this time, and of which the query needs every record."""
        tables = () if self._plan is None else self._plan.tables
        return [each.name for each in self._topics.values() if each.name not in tables and each.compaction_since(at_ms)]

    def incomplete_streams(self, offsets: Offsets, at_ms: int) -> list[str]:
        """The `compacted_streams` whose records after these offsets are not protected by a compaction lag."""
        streams = self.compacted_streams(at_ms)
        inputs = ((self._topics[number], ranges) for number, ranges in self._by_input(offsets).items())
        return [
            topic.name
            for topic, ranges in inputs
            if topic.name in streams and topic.may_be_compacted({r.partition: r.start for r in ranges}, at_ms)
        ]

    def size_risks(self, offsets: Offsets) -> list[str]:
        """A reason for each topic whose `retention.bytes` may delete records after these offsets before the replay."""
        inputs = ((self._topics[number], ranges) for number, ranges in self._by_input(offsets).items())
        return [each for topic, ranges in inputs for each in topic.size_risks({r.partition: r.start for r in ranges})]

    def record_compaction(self, points: PointStore | None) -> None:
        """Keep the topics' present compaction settings with the query's points."""
        for topic in self._topics.values():
            topic.record_compaction(points)

    def latest_starts_ms(self, offsets: Offsets, at_ms: int) -> Iterator[int | None]:
        """For each topic, by when the replay of removed rows has to start."""
        for number, ranges in self._by_input(offsets).items():
            yield self._topics[number].latest_start_ms({r.partition: r.start for r in ranges}, at_ms)

    def unrecorded_notes(self, offsets: Offsets, at_ms: int) -> list[str]:
        """The plan's notes about the topics that were read at these offsets, with unknown compaction settings."""
        read = sorted(_inputs_in(offsets) & self._topics.keys())
        return [note for number in read for note in self._topics[number].unrecorded_notes(at_ms)]

    def require_records(
        self, offsets: Offsets, batch: int, *, removes_rows: bool = False, at_ms: int | None = None
    ) -> None:
        """Raise `InvalidInput` or `Unrecoverable` unless the records after the batch's `offsets` can be read again."""
        for number, ranges in self._by_input(offsets).items():
            if max(batch, 0) < self._now.cut:
                raise InvalidInput(
                    "source topic was truncated after this batch, so the batch's offsets are no longer valid",
                    topic=self._topics[number].name,
                    batch=batch,
                    first=self._now.cut,
                    hint=f"choose a batch with changes, numbered `first` or later, or {_START_AGAIN}",
                )
            self._topics[number].require({r.partition: r.start for r in ranges}, removes_rows=removes_rows, at_ms=at_ms)
        if removes_rows and (removed := self.removed_since(offsets)):
            raise InvalidInput(
                "the deployed code no longer reads a source topic, so it could not compute that topic's rows again",
                topics=", ".join(removed),
                hint="choose a time after the topic was removed, or deploy code that reads it",
            )

    def require_table_changes(self, offsets: Offsets, batch: int, at_ms: int, *, reads: bool = True) -> None:
        """Raise `InvalidInput` if compaction may have removed a tombstone that the state of a past batch has yet to see.

        A gap in a table's offsets may also be a transaction's marker, so it counts only once the batch is older than the
        topic's settings protect. Unless it `reads` the topic, this assumes that there is a gap.
        """
        plan, age_ms = self._plan, now_ms() - at_ms
        if plan is None or plan.stateless:
            return
        for number, topic in self._topics.items():
            if topic.name not in plan.tables or (compaction := topic.compaction_since(at_ms)) is None:
                continue
            may_lack_tombstones = age_ms > compaction.tombstones_ms
            may_lack_versions = reads and bool(plan.streams) and age_ms > compaction.lag_ms
            if not (may_lack_tombstones or may_lack_versions) or not self._has_gap(number, offsets, reads=reads):
                continue
            if may_lack_tombstones:
                raise InvalidInput(
                    "compaction may have removed deletions from a source table, so deleted rows could come back",
                    topic=topic.name,
                    batch=batch,
                    hint="choose a batch that is younger than the topic's delete.retention.ms, or start over with "
                    "`rollforward reset`; if no row has been deleted since, use `rollforward clone --accept-compaction`",
                )
            log.warning(
                "compaction may have removed versions of a table's rows, so a stream may match other versions than before",
                query=plan.query.name,
                topic=topic.name,
            )

    def incomplete_tables(self, offsets: Offsets, at_ms: int) -> list[str]:
        """The topics of tables that a stream joins, and from which compaction may have removed versions after these offsets."""
        if (plan := self._plan) is None or plan.stateless or not plan.streams:
            return []
        tables = {number: topic for number, topic in self._topics.items() if topic.name in plan.tables}
        return [
            topic.name
            for number, topic in tables.items()
            if (compaction := topic.compaction_since(at_ms)) is not None
            and now_ms() - at_ms > compaction.lag_ms
            and self._has_gap(number, offsets, reads=True)
        ]

    def _has_gap(self, number: int, offsets: Offsets, *, reads: bool) -> bool:
        again = [(r, at) for r in self._now.ranges if r.input == number and (at := offsets.get(str(r.slot), 0)) < r.end]
        if not reads:
            return bool(again)
        reader = Reader(self._admin.config)
        return any(
            sum(map(len, reader.read(r.topic, r.partition, start=at, end=r.end))) < r.end - at for r, at in again
        )


def _inputs_in(offsets: Offsets) -> set[int]:
    return inputs_in(map(int, offsets))


def ranges_of(
    version: PastVersion, now: Planned, admin: Admin, *, accepts_compaction: bool = False
) -> tuple[Range, ...]:
    """The source offsets at which a rewound query resumes reading, each as a range that starts and ends there.

    Raises `InvalidInput` or `Unrecoverable` if later source records were deleted, or the topic was truncated or
    recreated. With `accepts_compaction`, a source table's topic may have lost tombstones.
    """
    inputs, cut = QueryInputs(version.deployed.stage, now, admin), version.cut
    inputs.require_records(cut.ends(), cut.recorded())
    if not accepts_compaction:
        inputs.require_table_changes(cut.ends(), cut.batch, cut.committed_ms())
    return inputs.ranges(cut.ends())


def offsets_again(now: Planned, ranges: tuple[Range, ...]) -> int:
    """How many source offsets a query whose newest batch is `now` reads again if it goes back to these ranges."""
    ends = {r.slot: r.end for r in ranges}
    return sum(r.end - ends.get(r.slot, r.end) for r in now.ranges)
