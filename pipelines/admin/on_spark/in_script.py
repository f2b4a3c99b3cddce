"""The steps of a rewind that run in the script's process, because they need its file systems and credentials."""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence

from pipelines.admin.on_spark.checkpoint import StatelessCheckpoint, locations_of
from pipelines.admin.on_spark.delta_input import require_delta_input
from pipelines.admin.on_spark.points import READ_AGAIN_HINT, Locations, SparkPosition, is_delta_offset, parse_offset
from pipelines.admin.replay_start import ReplayStart
from pipelines.admin.script_query import FoundQuery
from pipelines.delivery.base import without_secrets
from pipelines.scripts.compiler.rewind_obstacle import HAS_STATE
from statestore.errors import InvalidInput

# Stands for a Delta source's last offset if no checkpoint has it: the query may have read all of the table.
_WHOLE_TABLE = {"reservoirVersion": sys.maxsize}


def check_position(
    found: FoundQuery, batch: int, position: SparkPosition, replay: ReplayStart | None, query_ids: Collection[str]
) -> tuple[Sequence[str] | None, list[int]]:
    """Raise `InvalidInput` unless the checkpoint and the Delta sources allow a return to `position`, after `batch`.

    `replay` is given if the rewind removes rows. `query_ids` are those of the query's checkpoints.

    Returns the offsets of the last planned batch, whose rows the sink may have; None if the point's checkpoint is lost.
    It also returns, for each table whose log expires, by when the replay has to start.
    """
    locations = _locations(found, position)
    checkpoint = StatelessCheckpoint(found.session, locations.checkpoint)
    _require_own(found, checkpoint, locations, position, query_ids)
    last = _last_offsets(checkpoint, batch, position)
    if checkpoint.has_state():
        raise _refusal(found, HAS_STATE)
    if checkpoint.is_empty():
        has_same_sources = [each[0] for each in position.sources] == [each[0] for each in found.record.sources]
    else:
        has_same_sources = len(checkpoint.planned().offsets) == len(position.offsets)
    if not has_same_sources:
        raise _refusal(found, "it had another number of sources then", "choose a later time")
    latest_ms: list[int] = []
    for number, start in enumerate(map(parse_offset, position.offsets)):
        end = _WHOLE_TABLE if last is None else parse_offset(last[number])
        if not start and (last is None or is_delta_offset(end)):
            # It would start from the table's content today.
            raise _refusal(found, "it had not begun to read one of its tables", "choose a later time")
        if is_delta_offset(start):
            latest_ms += require_delta_input(found.session, locations.tables, start, end, replay)
    return last, latest_ms


def restore_position(
    found: FoundQuery, batch: int, position: SparkPosition, query_ids: Collection[str], known_batch: int
) -> tuple[int, Sequence[str] | None]:
    """Move the checkpoint back, or rebuild it. Returns its last batch id, and the offsets that it had before this call."""
    locations = _locations(found, position)
    checkpoint = StatelessCheckpoint(found.session, locations.checkpoint)
    _require_own(found, checkpoint, locations, position, query_ids)
    last = _last_offsets(checkpoint, batch, position)
    return checkpoint.move_back(batch, position, locations.file_sink, known_batch=known_batch), last


def _locations(found: FoundQuery, position: SparkPosition) -> Locations:
    """The locations in the deployed code, or those at the point if the script starts the query only later."""
    if found.frame is None or found.planned is None or found.checkpoint is None:
        return position.locations
    return locations_of(found.frame, found.planned.writer, found.checkpoint)


def _require_own(
    found: FoundQuery,
    checkpoint: StatelessCheckpoint,
    locations: Locations,
    position: SparkPosition,
    query_ids: Collection[str],
) -> None:
    """Raise `InvalidInput` unless the checkpoint is one of the query's, or is lost from where it was at the point."""
    if query_id := checkpoint.query_id():
        if query_id not in {*query_ids, position.query_id}:
            raise _refusal(found, "another job has replaced its checkpoint since then")
    elif without_secrets(locations.checkpoint) != position.locations.checkpoint:
        raise _refusal(found, "its checkpoint had another location then")


def _last_offsets(checkpoint: StatelessCheckpoint, batch: int, position: SparkPosition) -> Sequence[str] | None:
    return checkpoint.planned().offsets if checkpoint.continues(position.query_id, batch) else None


def _refusal(found: FoundQuery, reason: str, hint: str = READ_AGAIN_HINT) -> InvalidInput:
    return InvalidInput("query cannot be rewound to this point", query=found.record.name, reason=reason, hint=hint)
