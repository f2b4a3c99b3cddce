"""The steps of a rewind that run in the script's process, because they need its file systems and credentials."""

from __future__ import annotations

from collections.abc import Sequence

from pipelines.admin.on_spark.checkpoint import OffsetEntry, StatelessCheckpoint, locations_of
from pipelines.admin.on_spark.delta_input import require_delta_input
from pipelines.admin.on_spark.points import READ_AGAIN_HINT, Locations, SparkPosition, is_delta_offset, parse_offset
from pipelines.admin.replay_start import ReplayStart
from pipelines.admin.script_query import FoundQuery
from pipelines.scripts.compiler.rewind_obstacle import HAS_STATE
from statestore.errors import InvalidInput


def check_position(
    found: FoundQuery, batch: int, position: SparkPosition, replay: ReplayStart | None
) -> tuple[Sequence[str], list[int]]:
    """Raise `InvalidInput` unless the checkpoint and the Delta sources allow a return to `position`, after `batch`.

    `replay` is given if the rewind removes rows. Returns the offsets of the last planned batch, whose rows the sink may
    have, and for each table whose log expires, by when the replay has to start.
    """
    locations = _locations(found, position)
    checkpoint = StatelessCheckpoint(found.session, locations.checkpoint)
    last = _last_planned(found, checkpoint, batch, position)
    if checkpoint.has_state():
        raise _refusal(found, HAS_STATE)
    if len(last.offsets) != len(position.offsets):
        raise _refusal(found, "it had another number of sources then", "choose a later time")
    latest_ms: list[int] = []
    for start, end in zip(map(parse_offset, position.offsets), map(parse_offset, last.offsets), strict=True):
        if is_delta_offset(end) and not start:
            # It would start from the table's content today.
            raise _refusal(found, "it had not begun to read one of its tables", "choose a later time")
        if is_delta_offset(start):
            latest_ms += require_delta_input(found.session, locations.tables, start, end, replay)
    return last.offsets, latest_ms


def restore_position(found: FoundQuery, batch: int, position: SparkPosition) -> tuple[int, Sequence[str]]:
    """Move the checkpoint back. Returns its last batch id, and the offsets that it had before this call."""
    locations = _locations(found, position)
    checkpoint = StatelessCheckpoint(found.session, locations.checkpoint)
    last = _last_planned(found, checkpoint, batch, position)
    return checkpoint.move_back(batch, position.offsets, locations.file_sink), last.offsets


def _locations(found: FoundQuery, position: SparkPosition) -> Locations:
    """The locations in the deployed code, or those at the point if the script starts the query only later."""
    if found.frame is None or found.planned is None or found.checkpoint is None:
        return position.locations
    return locations_of(found.frame, found.planned.writer, found.checkpoint)


def _last_planned(
    found: FoundQuery, checkpoint: StatelessCheckpoint, batch: int, position: SparkPosition
) -> OffsetEntry:
    committed = checkpoint.committed()
    if checkpoint.query_id() != position.query_id or committed is None or committed.batch < batch:
        raise _refusal(found, "its checkpoint was deleted or replaced since then, or is on another machine")
    return checkpoint.planned()


def _refusal(found: FoundQuery, reason: str, hint: str = READ_AGAIN_HINT) -> InvalidInput:
    return InvalidInput("query cannot be rewound to this point", query=found.record.name, reason=reason, hint=hint)
