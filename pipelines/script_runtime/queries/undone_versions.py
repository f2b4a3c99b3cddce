"""Before a query on Spark starts, takes it past the versions that rewinds have undone in its Delta sources.

All steps follow from the tables' logs and from the checkpoint, so a start continues where a killed one has ended.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog
from pyspark.sql import DataFrame

from pipelines.checkpoint.entries import parse_offset
from pipelines.checkpoint.gaps import Gap, before, with_offset
from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.config.masking import without_secrets
from pipelines.scripts.compiler.catalyst.sources import stream_sources, with_options
from pipelines.spark.errors import CALL_ERRORS
from pipelines.tables.formats import format_named
from pipelines.tables.sources import BATCH_LIMITS, NO_LIMIT, TableStream
from statestore.errors import InvalidInput
from statestore.failpoints import reach

log = structlog.get_logger()
# A replay is over by then, also that of a pipeline which was started days after its rewind.
_WHOLE_COMMITS_MS = 7 * 86_400_000
_NOT_BEGUN = "-"
# Starts a query that runs only the planned batch. The result waits for its end, and raises its error.
StartOnce = Callable[[], Callable[[], None]]


class UndoneVersions:
    """For the query with this name, whose checkpoint is at `location`. Creating it finishes an interrupted jump."""

    def __init__(self, query: str, frame: DataFrame, location: str) -> None:
        self._query, self._session = query, frame.sparkSession
        self._sources = stream_sources(frame)
        self._tables = {at: options for at, (name, options) in enumerate(self._sources) if _has_versions(name)}
        self._held = HeldCheckpoint(self._session, location)
        self._log = MovableCheckpoint(self._session, location)
        self._was_held = self._held.is_held()
        if self._was_held:
            self._held.finish_jump()

    def without_limits(self, frame: DataFrame) -> DataFrame:
        """The frame, changed to read whole commits if a replay is to reach a watermark through it.

        The files of one large commit are not in time order, so a watermark would drop the rows of its later parts.
        """
        if not self._tables or (since_ms := self._held.whole_commits_since()) is None:
            return frame
        lines = self._lines()
        read_ms = [
            TableStream(self._session, each).read_until_ms(parse_offset(lines[at])) for at, each in self._tables.items()
        ]
        if max(read_ms) > since_ms + _WHOLE_COMMITS_MS:
            self._held.end_whole_commits()
            return frame
        log.info("reading whole commits after a rewind, whatever the limits per batch", query=self._query)
        return with_options(frame, _has_versions, dict.fromkeys(BATCH_LIMITS) | {BATCH_LIMITS[0]: NO_LIMIT})

    def cross(self, start_once: StartOnce) -> None:
        """Leave a checkpoint with no undone versions ahead. Raises `InvalidInput` if the query has read some."""
        gaps = self._gaps()
        if any(gaps.values()):
            self._held.hold()
            reach("gap.held")
        while ahead := {at: each[0] for at, each in gaps.items() if each}:
            lines = self._lines()
            ids = {at: TableStream(self._session, self._tables[at]).table_id() for at in ahead}
            ends = {at: before(ids[at], gap.kept + 1) for at, gap in ahead.items()}
            if self._log.has_unfinished_batch():
                self._run(start_once)
            elif not self._log.has_two_batches() or any(_differs(lines[at], end) for at, end in ends.items()):
                self._held.plan([with_offset(line, ends[at]) if at in ends else line for at, line in enumerate(lines)])
            else:
                self._held.jump(
                    {at: with_offset(lines[at], before(ids[at], gap.last + 1)) for at, gap in ahead.items()}
                )
                log.info(
                    "passed over undone versions",
                    query=self._query,
                    versions=[f"{gap.kept + 1}-{gap.last}" for gap in ahead.values()],
                )
                gaps = {at: each[1:] for at, each in gaps.items()}
        if self._held.is_held():
            reach("gap.passed")
            self._held.release()

    def _run(self, start_once: StartOnce) -> None:
        self._held.let_start()
        try:
            await_end = start_once()
        finally:
            self._held.hold()
        await_end()
        reach("gap.caught-up")

    def _lines(self) -> list[str]:
        """The offsets of the last planned batch. Spark itself rejects a checkpoint with another number of sources."""
        lines = [] if self._log.is_empty() else list(self._log.planned().offsets)
        return lines if len(lines) == len(self._sources) else [_NOT_BEGUN] * len(self._sources)

    def _gaps(self) -> dict[int, list[Gap]]:
        if not self._tables or not self._log.is_readable():
            return {}
        if not self._log.is_empty() and len(self._log.planned().offsets) != len(self._sources):
            return {}
        lines = self._lines()
        try:
            return {at: self._gaps_of(options, lines[at]) for at, options in self._tables.items()}
        except CALL_ERRORS as error:
            if self._was_held:
                raise
            # A table that only its catalog can open is never rewound. Of any other cause, Spark reports more.
            log.warning("cannot look for undone versions in a source", query=self._query, kind=type(error).__name__)
            return {}

    def _gaps_of(self, options: dict[str, str], line: str) -> list[Gap]:
        stream, offset = TableStream(self._session, options), parse_offset(line)
        gaps = stream.gaps_ahead(offset)
        if offset and gaps and gaps[0].is_entered(offset):
            raise InvalidInput(
                "the query has read rows that a rewind has removed from its source",
                query=self._query,
                table=without_secrets(stream.path),
                hint="repeat the rewind of that table's pipeline, with --downstream; "
                f"or empty the query's sink, and deploy with `--replace --start-fresh {self._query}`",
            )
        return gaps


def _has_versions(format_name: str) -> bool:
    return format_named(format_name).has_versions


def _differs(line: str, end: dict[str, object]) -> bool:
    offset = parse_offset(line)
    return any(offset.get(name) != value for name, value in end.items() if name != "sourceVersion")
