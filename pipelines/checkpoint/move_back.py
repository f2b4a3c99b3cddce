"""Reads the position of a query from Spark's checkpoint, and moves it back.

No batch id is used again, because sinks skip the ids that they have seen. Instead, two committed batches with the old
offsets follow the last planned one, which need not have finished. It takes two, because a starting query asks its
sources for the range between its last two batches.

    1 offsets/N      Spark cannot start now, because batch N - 1 is missing; then `metadata`, if that is lost
    2 state          is deleted, and that of the point is written as the state after batch N
    3 empty batches up to N in a file sink's log, whose ids must be consecutive
    4 commits/N and then commits/N - 1, so that the last commit always has its offsets
    5 offsets/N - 1  Spark can start again

With state, both batches have the point's own watermarks and settings. N is then so high that every restored version is
above the old ones: Spark's maintenance outlives its query, and a snapshot that it writes late must join no chain.

The same steps rebuild a checkpoint that is lost, and take one that has begun anew back to a point of its predecessor.
Such a checkpoint cannot tell which ids the sink has seen, so N is far above all that are known. The entries before
that gap are deleted before step 5, because Spark's purge would try to delete every id in it.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from pyspark.sql import SparkSession

from pipelines.checkpoint.entries import COMMIT_ENTRY, METADATA, OFFSETS, kafka_offsets, parse_offset
from pipelines.checkpoint.files import NEW_METADATA, CheckpointFiles
from pipelines.checkpoint.source_lines import by_source, label_of
from pipelines.checkpoint.state import CODEC, STATE
from pipelines.checkpoint.state_copy import StateCopy
from pipelines.checkpoint.state_folder import state_folder
from pipelines.spark.errors import JavaError
from pipelines.spark.hadoop import OWN_FOLDER, compressed, is_checksum_error
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

# Spark ignores these settings in its offset log, and does not copy them to later batches.
_OWN_SETTINGS = "rollforward."
_REWOUND_TO = f"{_OWN_SETTINGS}rewoundTo"
_REVISIONS = f"{OWN_FOLDER}/revisions"
# More batches than can have run after the last restore point and the last report.
_UNKNOWN_BATCHES = 1_000_000
# All that a snapshot of the default state store has if it is empty.
_END_OF_SNAPSHOT = b"\xff" * 4


@dataclass(frozen=True)
class OffsetEntry:
    """One batch of the offset log: its version line, its metadata and a line for each source."""

    batch: int
    version: str
    metadata: dict[str, Any]
    offsets: Sequence[str]

    @property
    def rewound_to(self) -> int | None:
        """The batch whose offsets a rewind has put here; None if Spark planned this batch."""
        found = self.metadata.get("conf", {}).get(_REWOUND_TO)
        return None if found is None else int(found)


class NumberedSink(Protocol):
    """A sink whose batch ids must be consecutive, as those of a file sink."""

    def last_batch(self, query_id: str) -> int: ...

    def skip_batches(self, through: int) -> None: ...


class MovableCheckpoint:
    """The checkpoint at `location`, which need not exist."""

    def __init__(self, session: SparkSession, location: str) -> None:
        self._files = CheckpointFiles(session, location)

    def query_id(self) -> str:
        """The id that Spark has given the query; empty before its first start."""
        return self._files.query_id()

    def has_state(self) -> bool:
        """Whether an operator has stored state here."""
        return bool(self._files.numbers("state"))

    def committed(self) -> OffsetEntry | None:
        """The last committed batch, if there is one. The query may be running."""
        numbers = self._files.numbers("commits")
        return self._entry(numbers[-1]) if numbers else None

    def planned(self) -> OffsetEntry:
        """The last planned batch. There must be one."""
        return self._entry(self._files.numbers("offsets")[-1])

    def continues(self, query_id: str, batch: int) -> bool:
        """Whether this is the checkpoint with that id, and has got as far as that batch."""
        if self.is_empty() or not self.is_readable() or self.query_id() != query_id:
            return False
        committed = max(self._files.numbers("commits"), default=None)
        return committed is not None and batch <= committed <= self._files.planned_batches()[-1]

    def commit_lines(self, batch: int) -> list[str]:
        """A batch's entry in the commit log."""
        return self._files.lines(f"commits/{batch}")

    def has_unfinished_batch(self) -> bool:
        """Whether a batch is planned and not committed. The sink may have some of it."""
        return self._files.unfinished_batch() is not None

    def is_readable(self) -> bool:
        """Whether its id and the last entries of its logs, as far as it has them, can be parsed."""
        try:
            if self._files.exists(METADATA) and not self.query_id():
                return False
            entries = [self._entry(batch) for batch in self._files.planned_batches()[-2:]]
            for line in (line for entry in entries for line in entry.offsets):
                parse_offset(line)
            for batch in self._files.numbers("commits")[-1:]:
                json.loads(self.commit_lines(batch)[1])
        except ValueError, LookupError:
            return False
        except JavaError as error:
            if is_checksum_error(error):
                return False
            raise
        return all(entry.offsets for entry in entries)

    def damage(self, *, skips_batches: bool) -> str:
        """What its logs lack for Spark to continue; empty if nothing. A batch must be planned.

        skips_batches: the query logs only some batches, as with asynchronous progress tracking.
        """
        if not self.is_readable():
            return "its id or the last entries of its logs are unreadable"
        if not self.query_id():
            return f"its file {METADATA} is missing"
        planned = self._files.planned_batches()
        previous = [] if skips_batches and self.planned().rewound_to is None else [planned[-1] - 1]
        for batch in (*previous, *self._files.numbers("commits")[-1:]):
            if batch >= 0 and batch not in planned:
                return f"{OFFSETS}/{batch} is missing"
        return ""

    def discard(self) -> None:
        """Delete its id and its logs. The id goes first, so that what a kill leaves has `damage`."""
        for name in (NEW_METADATA, METADATA, "commits", "sources", OFFSETS):
            self._files.delete(name)
            reach("spark-rebuild.in-discard")

    def has_two_batches(self) -> bool:
        """Whether more than one batch is planned here."""
        return len(self._files.planned_batches()) > 1

    def is_empty(self) -> bool:
        """Whether no batch is planned here."""
        return not self._files.numbers("offsets")

    def before_first_batch(self, table_start: Callable[[str, str], str | None]) -> OffsetEntry | None:
        """The starting offsets as batch -1, once a batch is planned; None if those of a source are not known.

        Kafka's source stores them. `table_start` gives the line of any other, from its key and its line in batch 0.
        """
        last = self.planned()
        first = by_source(self._entry(0).offsets if self._files.exists("offsets/0") else ())
        starts = []
        for key, line in by_source(last.offsets).items():
            name = f"sources/{key}/0"
            if kafka_offsets([line]) and self._files.exists(name):
                starts.append(line.partition("{")[0] + self._files.lines(name)[-1])
            elif (start := table_start(key, first.get(key, ""))) is not None:
                starts.append(start)
            else:
                return None
        return OffsetEntry(-1, last.version, {**last.metadata, "batchWatermarkMs": 0}, starts)

    def newest_revision(self, deployment: str) -> int | None:
        """The highest revision of this deployment that has recorded its start here."""
        return max(self._files.numbers(f"{_REVISIONS}/{deployment}"), default=None)

    def record_revision(self, deployment: str, revision: int) -> None:
        """Record that this revision may compute batches from now on."""
        folder = f"{_REVISIONS}/{deployment}"
        self._files.write(f"{folder}/{revision}")
        for older in self._files.numbers(folder)[:-1]:
            self._files.delete(f"{folder}/{older}")

    def move_back(
        self,
        query_id: str,
        batch: int,
        offsets: Sequence[str],
        file_sink: NumberedSink | None,
        *,
        known_batch: int,
        state: StateCopy | None = None,
        on_number: Callable[[int], None] = lambda _number: None,
    ) -> int:
        """Make the stopped query continue from its `offsets` after an earlier `batch`, and return the last batch id.

        known_batch: the highest id that any of the query's checkpoints is known to have had.
        state: that after `batch`, if the query has any.
        on_number: gets the last batch id while Spark cannot start yet.

        A second call finishes the work of an interrupted one, and otherwise changes nothing.
        """
        if not self.is_readable() or (self.is_empty() and self._files.numbers("commits")):
            self.discard()
        last = _stand_in(offsets) if self.is_empty() else self.planned()
        if self.continues(query_id, batch):
            seen, margin = last.batch, 0
        elif file_sink is not None:
            seen, margin = max(last.batch, file_sink.last_batch(query_id)), 0
        else:
            seen, margin = max(last.batch, known_batch), _UNKNOWN_BATCHES
        is_begun = (last.batch, last.rewound_to, list(last.offsets)) == (seen, batch, list(offsets))
        number = seen if is_begun else seen + margin + 2 + (0 if state is None else state.index.span)
        version, metadata, commit = self._entries_like(last, state)
        conf = spark_conf_of(metadata)
        entry = [version, json.dumps({**metadata, "conf": {**conf, _REWOUND_TO: str(batch)}}), *offsets]
        self._create(f"offsets/{number}", entry)
        self._create("metadata", [json.dumps({"id": query_id})])
        on_number(number)
        if not self._files.exists(f"commits/{number}"):
            self._replace_state(state, number)
        if file_sink is not None:
            file_sink.skip_batches(number)
        self._create(f"commits/{number}", commit)
        self._create(f"commits/{number - 1}", commit)
        if not self._files.exists(f"offsets/{number - 2}"):
            self._delete_before(number - 1)
        self._create(f"offsets/{number - 1}", entry)
        return number

    def _entries_like(self, last: OffsetEntry, state: StateCopy | None) -> tuple[str, dict[str, Any], Sequence[str]]:
        """The version and the metadata for the offset log, and the entry for the commit log."""
        if state is not None:
            return state.index.header[0], json.loads(state.index.header[1]), state.index.commit
        # The newest entries have the format versions and settings that Spark expects of this checkpoint.
        commits = self._files.numbers("commits")
        return last.version, last.metadata, self.commit_lines(commits[-1]) if commits else [COMMIT_ENTRY]

    def _replace_state(self, state: StateCopy | None, number: int) -> None:
        files = self._files
        files.delete(STATE)
        if state is not None:
            reach("spark-state.deleted")
            codec = state.index.conf.get(CODEC, "lz4")
            folder = state_folder(files, state.work)
            state.write(folder, number, lambda: compressed(files.session, codec, _END_OF_SNAPSHOT))

    def _delete_before(self, batch: int) -> None:
        for log in ("commits", "offsets"):
            for older in self._files.numbers(log):
                if older < batch:
                    self._files.delete(f"{log}/{older}")

    def _entry(self, batch: int) -> OffsetEntry:
        version, metadata, *offsets = self._files.lines(f"offsets/{batch}")
        return OffsetEntry(batch, version, json.loads(metadata or "{}"), offsets)

    def _create(self, name: str, lines: Sequence[str]) -> None:
        """Write a missing file so that it appears whole."""
        if not self._files.exists(name):
            self._files.write(f"{name}.tmp", "\n".join(lines).encode())
            reach("spark-rewind.before-rename")
            self._files.move(f"{name}.tmp", name)


def spark_conf_of(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """The settings in the metadata of an `OffsetEntry`, without ours."""
    return {key: value for key, value in metadata.get("conf", {}).items() if not key.startswith(_OWN_SETTINGS)}


def _stand_in(offsets: Sequence[str]) -> OffsetEntry:
    """What takes the place of the last entry in an offset log that is lost. A query without state needs no settings."""
    metadata = {"batchWatermarkMs": 0, "batchTimestampMs": now_ms(), "conf": {}}
    return entry_before_first(metadata, offsets)


def entry_before_first(metadata: dict[str, Any], offsets: Sequence[str]) -> OffsetEntry:
    """Batch -1, in the version of the log that these lines have. `metadata` is as in version 1."""
    if label_of(offsets[0]):
        return OffsetEntry(-1, "v2", {**metadata, "sourceMetadataInfo": {}, "version": 2}, offsets)
    return OffsetEntry(-1, "v1", metadata, offsets)
