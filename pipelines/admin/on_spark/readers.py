"""The steps of a rewind for a query that streams from a restored table. They run in the process of its script."""

from __future__ import annotations

from collections.abc import Sequence

from pipelines.admin.script_query import FoundQuery
from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint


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
    if has_gap:
        checkpoint.hold()
