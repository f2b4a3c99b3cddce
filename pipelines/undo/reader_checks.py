"""Takes along a query that streams from a restored table: finds its point before the undone rows, and holds its checkpoint."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.plan.replay import ReplayVerdict
from pipelines.scripts.deployment.definition import HARMLESS_SINKS
from pipelines.tables.formats import SKIP_CHANGES
from pipelines.tables.sources import TableOffset, TableStream
from pipelines.undo.calls import HoldReader
from pipelines.undo.found import FoundQuery
from pipelines.undo.points import position_of
from pipelines.undo.queries import RewindableQuery
from pipelines.undo.query_plan import Difference, ReaderPlan
from pipelines.undo.readers import DROP_READERS, Undone, cannot_go_back, known_verdict, reads_files
from statestore.snapshots.points import PointEntry, RestorePoint

_SKIPS = "it sets skipChangeCommits, and the replay can add rows to {} in the same commit that changes others"


def reader_plan(query: RewindableQuery, sources: Sequence[Undone]) -> ReaderPlan:
    """The plan for a query downstream, from whose `sources` the rewind removes rows."""
    skipping = [location for location, option in query.record.change_options if option == SKIP_CHANGES]
    skipped = (each.location for each in sources if each.has_changes and each.is_among(skipping))
    differences = tuple(Difference(query.full_name, _SKIPS.format(location)) for location in skipped)
    return ReaderPlan(query.name, tuple(each.location for each in sources), _has_run(query), differences=differences)


def point_before(
    query: RewindableQuery,
    found: FoundQuery,
    allowed: Sequence[PointEntry] | None,
    sources: Sequence[Undone],
    verdict: ReplayVerdict | None,
    is_usable: Callable[[RestorePoint], bool],
) -> RestorePoint | None:
    """The newest usable point before the undone rows of its `sources`; None if it is not named, and has read none of them."""
    verdict = known_verdict(query.full_name, verdict)
    _require_passable(query, sources, verdict)
    if allowed is None and not _may_have_read(query, found, sources):
        return None
    for point in filter(is_usable, map(query.read, reversed(query.points if allowed is None else allowed))):
        position = position_of(point)
        if point.batch < 0:
            lines = [_started_over(query, found, line, sources, verdict) for line in position.offsets]
            position = replace(position, offsets=lines)
        if not _has_read(position.offsets, sources):
            kept = {each.table_id: each.kept for each in sources}
            return replace(point, position=replace(position, kept=kept).to_json())
    tables = ", ".join(each.location for each in sources)
    reason = f"it has no restore point from before the undone rows of {tables}"
    raise cannot_go_back(query.full_name, reason, f"choose a later time, or {DROP_READERS}")


def hold(found: FoundQuery, step: HoldReader) -> None:
    """Carry the step out."""
    if found.checkpoint is None:
        return
    checkpoint = HeldCheckpoint(found.session, found.checkpoint)
    checkpoint.finish_jump()
    if step.needs_whole_commits:
        checkpoint.require_whole_commits()
    # A new checkpoint may be inside the folder of a table that Delta creates only if that is empty.
    if step.has_gap and not MovableCheckpoint(found.session, found.checkpoint).is_empty():
        checkpoint.hold()


def _has_run(query: RewindableQuery) -> bool:
    if query.record.rewind_obstacle:
        return bool(query.registry.last_batches(query.row.name, query.name, limit=1))
    return query.has_run()


def _require_passable(query: RewindableQuery, sources: Sequence[Undone], verdict: ReplayVerdict) -> None:
    streams = verdict.streams or ()
    for each in sources:
        is_streamed = any(each.is_at(stream.location) for stream in streams)
        if not each.table_id or not is_streamed or reads_files(streams, each.location, each.aliases):
            reason = f"it reads {each.location} through a file source, which cannot pass over removed rows"
            raise cannot_go_back(query.full_name, reason)
    if verdict.tracks_schema:
        reason = "it sets schemaTrackingLocation, whose log cannot pass over undone versions"
        raise cannot_go_back(query.full_name, reason)


def _may_have_read(query: RewindableQuery, found: FoundQuery, sources: Sequence[Undone]) -> bool:
    """Whether the last batch that it has begun has undone rows. Without a checkpoint that shows this, any batch may."""
    if found.checkpoint is not None:
        checkpoint = MovableCheckpoint(found.session, found.checkpoint)
        if not checkpoint.is_empty() and checkpoint.is_readable():
            return _has_read(checkpoint.planned().offsets, sources)
    # Such a query begins anew whenever it starts.
    keeps_nothing = query.record.used.checkpoint is None and query.record.used.sink.format.lower() in HARMLESS_SINKS
    return not keeps_nothing and _has_run(query)


def _has_read(lines: Sequence[str], sources: Sequence[Undone]) -> bool:
    offsets = filter(None, map(TableOffset.in_line, lines))
    return any(each.table_id == at.table_id and at.last_read > each.kept for at in offsets for each in sources)


def _started_over(
    query: RewindableQuery, found: FoundQuery, line: str, sources: Sequence[Undone], verdict: ReplayVerdict
) -> str:
    """A source's line at the query's start. If it began with a table's content, and so with undone rows, it gets the kept one."""
    offset = TableOffset.in_line(line)
    if offset is None or not offset.is_content:
        return line
    table = {each.table_id: each for each in sources}.get(offset.table_id)
    if table is None or not (offset.last_read > table.kept or _has_undone_rows(found, table.url, offset)):
        return line
    _require_no_copy(query, table, verdict)
    return TableOffset.before_content(table.table_id, table.kept).as_line(line)


def _has_undone_rows(found: FoundQuery, url: str, offset: TableOffset) -> bool:
    """Whether a stream from the table at this URL has rows, at this offset, that an earlier rewind has removed."""
    stream = TableStream(found.session, {"path": url})
    return stream.has(offset) and any(gap.is_entered(offset) for gap in stream.gaps_ahead(offset))


def _require_no_copy(query: RewindableQuery, table: Undone, verdict: ReplayVerdict) -> None:
    """The offsets of a table's copy have the table's id, and must stay as they are."""
    streamed = {each.location for each in verdict.streams or ()}
    for location, table_id in verdict.table_ids:
        if table_id == table.table_id and location in streamed and not table.is_at(location):
            reason = f"it would start over from {table.location}, and also reads its copy {location}"
            raise cannot_go_back(query.full_name, reason)
