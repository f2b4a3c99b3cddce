"""The steps of a rewind for a query that streams from a restored table. They run in the process of its script."""

from __future__ import annotations

from collections.abc import Sequence

from pipelines.admin.script_query import FoundQuery
from pipelines.checkpoint.gaps import Offset
from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.tables.sources import TableStream


def planned_offsets(found: FoundQuery) -> Sequence[str] | None:
    """The end of the last batch that the query has begun; None if its checkpoint has none, or is damaged."""
    if found.checkpoint is None:
        return None
    checkpoint = MovableCheckpoint(found.session, found.checkpoint)
    return None if checkpoint.is_empty() or not checkpoint.is_readable() else checkpoint.planned().offsets


def hold(found: FoundQuery, has_gap: bool, needs_whole_commits: bool) -> None:
    """Prepare the checkpoint of the stopped query for the replay of its sources."""
    if found.checkpoint is None:
        return
    checkpoint = HeldCheckpoint(found.session, found.checkpoint)
    checkpoint.finish_jump()
    if needs_whole_commits:
        checkpoint.require_whole_commits()
    # A new checkpoint may be inside the folder of a table that Delta creates only if that is empty.
    if has_gap and not MovableCheckpoint(found.session, found.checkpoint).is_empty():
        checkpoint.hold()


def has_undone_rows(found: FoundQuery, url: str, offset: Offset) -> bool:
    """Whether a stream from the table at this URL has rows, at this offset, that an earlier rewind has removed."""
    return any(gap.is_entered(offset) for gap in TableStream(found.session, {"path": url}).gaps_ahead(offset))
