"""Before a query on Spark starts, takes it past the versions that rewinds have undone in its Delta sources.

All steps follow from the tables' logs and from the checkpoint, so a start continues where a killed one has ended.
"""

from collections.abc import Callable, Sequence

import structlog
from pyspark.sql import DataFrame

from pipelines.checkpoint.entries import parse_offset
from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.checkpoint.source_lines import by_source, label_of, source_keys, unread_line
from pipelines.config.masking import without_secrets
from pipelines.engine.data_errors import cause_of
from pipelines.scripts.compiler.catalyst.sources import logged_sources, with_options
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.tuning import labels_sources
from pipelines.tables.formats import format_named
from pipelines.tables.sources import BATCH_LIMITS, NO_LIMIT, Gap, TableOffset, TableStream, needs_name
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach

log = structlog.get_logger()
# A replay is over by then, also that of a pipeline which was started days after its rewind.
_WHOLE_COMMITS_MS = 7 * 86_400_000
# Starts a query that runs only the planned batch. The result waits for its end, and raises its error.
StartOnce = Callable[[], Callable[[], None]]


class UndoneVersions:
    """For the query with this name, whose checkpoint is at `location`. Creating it finishes an interrupted jump."""

    def __init__(self, query: str, frame: DataFrame, location: str) -> None:
        self._query, self._session = query, frame.sparkSession
        self._sources = logged_sources(frame)
        self._has_tables = any(_has_versions(each.format) for each in self._sources)
        self._held = HeldCheckpoint(self._session, location)
        self._log = MovableCheckpoint(self._session, location)
        self._was_held = self._held.is_held()
        if self._was_held:
            self._held.finish_jump()

    def without_limits(self, frame: DataFrame) -> DataFrame:
        """The frame, changed to read whole commits if a replay is to reach a watermark through it.

        The files of one large commit are not in time order, so a watermark would drop the rows of its later parts.
        """
        if not self._has_tables or (since_ms := self._held.whole_commits_since()) is None:
            return frame
        lines = self._lines()
        offsets = ((stream, TableOffset.in_line(lines[key])) for key, stream in self._streams().items())
        read_ms = [stream.read_until_ms(offset) for stream, offset in offsets if offset is not None]
        if max(read_ms, default=0) > since_ms + _WHOLE_COMMITS_MS:
            self._held.end_whole_commits()
            return frame
        log.info("reading whole commits after a rewind, whatever the limits per batch", query=self._query)
        return with_options(frame, _has_versions, dict.fromkeys(BATCH_LIMITS) | {BATCH_LIMITS[0]: NO_LIMIT})

    def cross(self, start_once: StartOnce) -> None:
        """Leave a checkpoint with no undone versions ahead.

        Raises `InvalidInput` if the query has read some, or its position is not known, and `Unavailable` if a log is unreadable.
        """
        streams = self._streams() if self._has_tables else {}
        gaps = {key: self._gaps(stream, self._lines()[key]) for key, stream in streams.items()}
        if any(gaps.values()):
            self._held.hold()
            reach("gap.held")
        while ahead := {key: each[0] for key, each in gaps.items() if each}:
            lines = self._lines()
            ids = {key: streams[key].table_id() for key in ahead}
            ends = {key: TableOffset(ids[key], gap.kept + 1) for key, gap in ahead.items()}
            if self._log.has_unfinished_batch():
                self._run(start_once)
            elif not self._log.has_two_batches() or any(
                TableOffset.in_line(lines[key]) != end for key, end in ends.items()
            ):
                self._held.plan([ends[key].as_line(line) if key in ends else line for key, line in lines.items()])
            else:
                self._held.jump(
                    {key: TableOffset(ids[key], gap.last + 1).as_line(lines[key]) for key, gap in ahead.items()}
                )
                log.info(
                    "passed over undone versions",
                    query=self._query,
                    versions=[f"{gap.kept + 1}-{gap.last}" for gap in ahead.values()],
                )
                gaps = {key: each[1:] for key, each in gaps.items()}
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

    def _lines(self) -> dict[str, str]:
        """By source, the offsets of the last planned batch. A source that has not begun has a line too."""
        planned = self._planned()
        keys = source_keys([each.name for each in self._sources], planned)
        is_named = keys == [each.name for each in self._sources]
        has_labels = bool(label_of(planned[0])) if planned else is_named or labels_sources(self._session)
        lines = by_source(planned)
        # Only named sources can be added to a checkpoint, or removed from it.
        if planned and not is_named and lines.keys() != set(keys):
            raise self._not_found(f"it has the offsets of {len(lines)} sources, and the query has {len(keys)}")
        return lines | {key: unread_line(key, has_label=has_labels) for key in keys if key not in lines}

    def _planned(self) -> Sequence[str]:
        if not self._log.is_readable():
            raise self._not_found("its id or the last entries of its logs are unreadable")
        return () if self._log.is_empty() else self._log.planned().offsets

    def _streams(self) -> dict[str, TableStream]:
        """The sources that have versions, by their keys in the offset log."""
        keys = source_keys([each.name for each in self._sources], self._planned())
        pairs = zip(keys, self._sources, strict=True)
        return {key: TableStream(self._session, each.options) for key, each in pairs if _has_versions(each.format)}

    def _not_found(self, reason: str) -> InvalidInput:
        return InvalidInput(
            "the checkpoint does not say how far the query has read its Delta source",
            query=self._query,
            reason=reason,
            hint="deploy the query with the sources that it had, in their order; "
            f"or empty its sink, and deploy with `--replace --start-fresh {self._query}`",
        )

    def _gaps(self, stream: TableStream, line: str) -> list[Gap]:
        try:
            return self._read_gaps(stream, line)
        except CALL_ERRORS as error:
            # A table that its catalog manages is never rewound.
            if needs_name(error) and not self._was_held:
                return []
            raise Unavailable(
                "cannot check the log of a Delta source for versions that a rewind has undone",
                query=self._query,
                table=without_secrets(stream.path),
                error=without_secrets(cause_of(error)),
                hint="make the table's log readable, and start the pipeline again",
            ) from error

    def _read_gaps(self, stream: TableStream, line: str) -> list[Gap]:
        offset = TableOffset.in_line(line)
        if parse_offset(line) and (offset is None or not stream.has(offset)):
            table = without_secrets(stream.path)
            raise self._not_found(f"the offset for {table} is that of another source, or the table was created again")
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
