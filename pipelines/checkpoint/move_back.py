"""Reads the position of a query without state from Spark's checkpoint, and moves it back.

No batch id is used again, because sinks skip the ids that they have seen. Instead, two committed batches with the old
offsets follow the last planned one, which need not have finished. It takes two, because a starting query asks its
sources for the range between its last two batches.

    1 offsets/N      Spark cannot start now, because batch N - 1 is missing; then `metadata`, if that is lost
    2 empty batches up to N in a file sink's log, whose ids must be consecutive
    3 commits/N and then commits/N - 1, so that the last commit always has its offsets
    4 offsets/N - 1  Spark can start again

The same steps rebuild a checkpoint that is lost, and take one that has begun anew back to a point of its predecessor.
Such a checkpoint cannot tell which ids the sink has seen, so N is far above all that are known. The entries before
that gap are deleted before step 4, because Spark's purge would try to delete every id in it.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from pyspark.sql import SparkSession

from pipelines.checkpoint.entries import COMMIT_ENTRY, kafka_offsets
from pipelines.checkpoint.files import CheckpointFiles
from pipelines.spark.hadoop import OWN_FOLDER
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

# Spark ignores these settings in its offset log, and does not copy them to later batches.
_OWN_SETTINGS = "rollforward."
_REWOUND_TO = f"{_OWN_SETTINGS}rewoundTo"
_REVISIONS = f"{OWN_FOLDER}/revisions"
# More batches than can have run after the last restore point and the last report.
_UNKNOWN_BATCHES = 1_000_000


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


class StatelessCheckpoint:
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
        committed = self.committed()
        return self.query_id() == query_id and committed is not None and committed.batch >= batch

    def is_empty(self) -> bool:
        """Whether no batch is planned here."""
        return not self._files.numbers("offsets")

    def before_first_batch(self) -> OffsetEntry | None:
        """The starting offsets as batch -1, once a batch is planned. None unless all sources are Kafka, which stores them."""
        last = self.planned()
        starts = []
        for number, line in enumerate(last.offsets):
            # Version 2 of the log puts the source's name first.
            label = line.partition("{")[0]
            name = f"sources/{label.removesuffix(':') or number}/0"
            if not kafka_offsets([line]) or not self._files.exists(name):
                return None
            starts.append(label + self._files.lines(name)[-1])
        return OffsetEntry(-1, last.version, {}, starts)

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
        self, query_id: str, batch: int, offsets: Sequence[str], file_sink: NumberedSink | None, *, known_batch: int
    ) -> int:
        """Make the stopped query continue from its `offsets` after an earlier `batch`, and return the last batch id.

        known_batch: the highest id that any of the query's checkpoints is known to have had.

        A second call finishes the work of an interrupted one, and otherwise changes nothing.
        """
        last = _stand_in(offsets) if self.is_empty() else self.planned()
        if self.continues(query_id, batch):
            seen, margin = last.batch, 0
        elif file_sink is not None:
            seen, margin = max(last.batch, file_sink.last_batch(query_id)), 0
        else:
            seen, margin = max(last.batch, known_batch), _UNKNOWN_BATCHES
        is_begun = (last.batch, last.rewound_to, list(last.offsets)) == (seen, batch, list(offsets))
        number = seen if is_begun else seen + margin + 2
        # The newest entries have the format versions and settings that Spark expects of this checkpoint.
        commits = self._files.numbers("commits")
        commit = self._files.lines(f"commits/{commits[-1]}") if commits else [COMMIT_ENTRY]
        conf = {key: value for key, value in last.metadata.get("conf", {}).items() if not key.startswith(_OWN_SETTINGS)}
        metadata = {**last.metadata, "conf": {**conf, _REWOUND_TO: str(batch)}}
        entry = [last.version, json.dumps(metadata), *offsets]
        self._create(f"offsets/{number}", entry)
        self._create("metadata", [json.dumps({"id": query_id})])
        if file_sink is not None:
            file_sink.skip_batches(number)
        self._create(f"commits/{number}", commit)
        self._create(f"commits/{number - 1}", commit)
        if not self._files.exists(f"offsets/{number - 2}"):
            self._delete_before(number - 1)
        self._create(f"offsets/{number - 1}", entry)
        return number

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


def _stand_in(offsets: Sequence[str]) -> OffsetEntry:
    """What takes the place of the last entry in an offset log that is lost. A query without state needs no settings."""
    metadata = {"batchWatermarkMs": 0, "batchTimestampMs": now_ms(), "conf": {}}
    # Version 2 of the log puts the source's name first.
    if offsets[0].partition("{")[0]:
        return OffsetEntry(-1, "v2", {**metadata, "sourceMetadataInfo": {}, "version": 2}, offsets)
    return OffsetEntry(-1, "v1", metadata, offsets)
