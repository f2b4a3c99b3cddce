"""The checkpoint of a query that has yet to pass versions which a rewind has undone in its Delta source.

Spark would read those versions, so such a checkpoint is held: its `metadata` has a sentence in place of the query's id, and
Spark fails with that sentence. The query passes a gap in two steps:

    1 plan   an uncommitted batch that ends before the gap, which the caller lets Spark run
    2 jump   the last two batches get the offset after the gap

A jump adds no batch, because the versions of the state follow the batch ids. It changes two entries, because a starting
query asks its sources for the range between them. The new entries are stored in one file first, so a kill loses neither.
"""

import json
import uuid
from collections.abc import Mapping, Sequence

from pyspark.sql import SparkSession

from pipelines.checkpoint.entries import METADATA, OFFSETS
from pipelines.checkpoint.files import HELD_ID, NEW_METADATA, CheckpointFiles, CommittedBatch
from pipelines.checkpoint.move_back import MovableCheckpoint, entry_before_first, spark_conf_of
from pipelines.checkpoint.source_lines import by_source
from pipelines.spark.hadoop import OWN_FOLDER
from pipelines.spark.streams import first_batch_metadata
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

# Java prints an invalid UUID only if it has at most 36 characters.
_NO_ID = "rewound: start it with Rollforward"
_HELD, _JUMP, _WHOLE_COMMITS = (f"{OWN_FOLDER}/{name}" for name in ("held", "jump", "whole_commits"))


class HeldCheckpoint:
    """The checkpoint at `location`, which need not exist. Its query must be stopped, except for `hold`."""

    def __init__(self, session: SparkSession, location: str) -> None:
        self._files = CheckpointFiles(session, location)
        self._log = MovableCheckpoint(session, location)

    def is_held(self) -> bool:
        """Whether `hold` was called last, and not `release`."""
        return self._files.exists(_HELD)

    def hold(self) -> None:
        """Keep Spark from starting the query. One that has started goes on."""
        self._files.write(_HELD)
        if query_id := self._log.is_readable() and self._files.query_id():
            self._set_ids({"id": _NO_ID, HELD_ID: query_id})

    def let_start(self) -> None:
        """Let Spark start the query. Call `hold` or `release` afterwards."""
        if query_id := self._files.query_id():
            self._set_ids({"id": query_id})

    def release(self) -> None:
        """Leave an ordinary checkpoint."""
        self.let_start()
        self._files.delete(_HELD)

    def _set_ids(self, ids: Mapping[str, str]) -> None:
        files = self._files
        if not files.exists(METADATA):
            files.move(NEW_METADATA, METADATA)
        stored = json.loads(files.read(METADATA) or b"{}")
        wanted = {**{name: value for name, value in stored.items() if name != HELD_ID}, **ids}
        files.delete(NEW_METADATA)
        if wanted != stored:
            files.create(NEW_METADATA, json.dumps(wanted))
            files.delete(METADATA)
            reach("gap.without-metadata")
            files.move(NEW_METADATA, METADATA)

    def plan(self, offsets: Sequence[str], time_ms: int | None = None) -> None:
        """Add a batch that ends at these offsets, by default at the present time. Any earlier one must be committed."""
        time_ms = time_ms or now_ms()
        if self._log.is_empty():
            if not self._files.query_id():
                self._files.create(METADATA, json.dumps({"id": _NO_ID, HELD_ID: str(uuid.uuid4())}))
            first = entry_before_first(first_batch_metadata(self._files.session, time_ms), offsets)
            batch, version, metadata = 0, first.version, first.metadata
        else:
            last = self._log.planned()
            watermark_ms = CommittedBatch.read(self._files, last.batch).next_watermark_ms
            times = {"batchWatermarkMs": watermark_ms, "batchTimestampMs": time_ms}
            batch, version, metadata = (
                last.batch + 1,
                last.version,
                {**last.metadata, **times, "conf": spark_conf_of(last.metadata)},
            )
        self._files.create(f"{OFFSETS}/{batch}", "\n".join([version, json.dumps(metadata), *offsets]))
        reach("gap.planned")

    def jump(self, lines: Mapping[str, str]) -> None:
        """Give the sources with these keys these lines, in the last two batches. Both must be committed."""
        entries = {}
        for name in (f"{OFFSETS}/{batch}" for batch in self._files.planned_batches()[-2:]):
            version, metadata, *offsets = self._files.lines(name)
            entries[name] = "\n".join([version, metadata, *{**by_source(offsets), **lines}.values()])
        self._files.create(_JUMP, json.dumps(entries))
        self.finish_jump()

    def finish_jump(self) -> None:
        """Complete a jump that a kill has interrupted, if there is one."""
        if (stored := self._files.read(_JUMP)) is None:
            return
        for name, entry in json.loads(stored).items():
            self._files.delete(name)
            reach("gap.in-jump")
            self._files.create(name, entry)
        self._files.delete(_JUMP)

    def whole_commits_since(self) -> int | None:
        """The time of the last `require_whole_commits`; None if there was none since `end_whole_commits`."""
        return max(self._files.numbers(_WHOLE_COMMITS), default=None)

    def require_whole_commits(self) -> None:
        """Record that a replay is to come, whose commits the query must not get in parts."""
        self._files.write(f"{_WHOLE_COMMITS}/{now_ms()}")

    def end_whole_commits(self) -> None:
        """Let the query's own limits apply again."""
        self._files.delete(_WHOLE_COMMITS)
