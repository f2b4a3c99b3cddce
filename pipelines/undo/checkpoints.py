"""Checks the checkpoint of a query on Spark, with its state and its Delta sources, and moves it back."""

import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from pyspark.sql import SparkSession

from pipelines.admin.replay_input.start import MARGIN_MS, ReplayStart
from pipelines.checkpoint.entries import OFFSETS, parse_offset
from pipelines.checkpoint.files import CheckpointFiles
from pipelines.checkpoint.held import HeldCheckpoint
from pipelines.checkpoint.move_back import MovableCheckpoint
from pipelines.checkpoint.source_lines import by_source
from pipelines.checkpoint.state import IncompleteState, UnknownState, operators_of
from pipelines.checkpoint.state_folder import state_folder, work_folder
from pipelines.config.masking import without_secrets
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.sources import has_state, offsets_limit
from pipelines.spark.hadoop import Folder
from pipelines.tables.open import open_folder
from pipelines.tables.sources import SourceTable, TableOffset
from pipelines.undo.calls import MoveCheckpoint, Moved
from pipelines.undo.found import FoundQuery, require_writable_folders
from pipelines.undo.locations import locations_of, tables_by_source
from pipelines.undo.points import READ_AGAIN_HINT, Locations, SparkPosition, StreamedTable, position_of
from pipelines.undo.state import opened_state, state_plan, why_unreadable
from statestore.errors import InvalidInput
from statestore.snapshots.points import RestorePoint

_OTHER_CODE_HINT = "rewind with --revert, or deploy code that keeps the state of that time"
_NOT_TRIED = (
    "its script starts it after waiting for another query, and the code that will replay has not yet run on this state"
)


def check_position(
    found: FoundQuery, batch: int, position: SparkPosition, replay: ReplayStart | None, query_ids: Collection[str]
) -> tuple[Sequence[str] | None, list[int]]:
    """Raise `InvalidInput` unless the checkpoint and the Delta sources allow a return to `position`, after `batch`.

    `replay` is given if the rewind removes rows. `query_ids` are those of the query's checkpoints.

    Returns the offsets of the last planned batch, whose rows the sink may have; None if the point's checkpoint is lost.
    It also returns, for each table whose log expires, by when the replay has to start.
    """
    locations = _locations(found, position)
    checkpoint = MovableCheckpoint(found.session, locations.checkpoint)
    _require_own(found, checkpoint, locations, position, query_ids)
    last = _last_offsets(checkpoint, batch, position)
    if checkpoint.is_empty() or not checkpoint.is_readable():
        has_same_sources = [each[0] for each in position.sources] == [each[0] for each in found.record.sources]
    else:
        has_same_sources = by_source(checkpoint.planned().offsets).keys() == by_source(position.offsets).keys()
    if not has_same_sources:
        raise _refusal(found, "it had another number of sources then, or other names for them", "choose a later time")
    latest_ms: list[int] = []
    known = {} if found.frame is None else tables_by_source(found.frame, position.offsets)
    for key, line in by_source(position.offsets).items():
        start, end = TableOffset.in_line(line), None if last is None else TableOffset.in_line(by_source(last)[key])
        if not parse_offset(line) and (last is None or end is not None):
            # It would start from the table's content today.
            raise _refusal(found, "it had not begun to read one of its tables", "choose a later time")
        if start is not None:
            # The id alone does not tell a table from its copy.
            tables = [known[key]] if key in known else locations.tables
            latest_ms += require_table_input(found.session, tables, start, end, replay, position.kept)
    return last, latest_ms


def check_state(found: FoundQuery, point: RestorePoint, *, has_run_on_it: bool) -> None:
    """Raise `InvalidInput` unless the point's state is whole, and the query can continue from it.

    has_run_on_it: the query's code has computed a batch on the point's checkpoint, where Spark never changes a schema.
    """
    position = position_of(point)
    files = CheckpointFiles(found.session, _locations(found, position).checkpoint)
    if found.frame is not None:
        needs_state = has_state(jvm.analyzed(found.frame))
    else:
        needs_state = position.state is not None if has_run_on_it else bool(files.numbers("state") or position.state)
    if needs_state != (position.state is not None):
        reason = "it had no state then" if needs_state else "it had state then, and the code that will replay has none"
        raise _refusal(found, reason, _OTHER_CODE_HINT)
    with opened_state(found.session, found.settings, position, verifies=True) as copy:
        if copy is None:
            return
        _require_known_content(found, files)
        assert position.state is not None
        if found.frame is None or found.planned is None:
            if not has_run_on_it:
                raise _refusal(found, _NOT_TRIED, _OTHER_CODE_HINT)
        elif position.state.index not in found.readable_states:
            mode = found.planned.writer.output_mode
            is_same_plan = point.plans == (state_plan(found.row, found.frame, mode),)
            if reason := why_unreadable(found.frame, mode, copy, is_same_plan=is_same_plan):
                raise _refusal(found, reason, _OTHER_CODE_HINT)
            found.readable_states.add(position.state.index)


def require_writable(found: FoundQuery, *, is_moved: bool) -> None:
    """Raise `InvalidConfig` unless the session can write the query's checkpoint. One that `is_moved` is rebuilt if it is lost."""
    if found.checkpoint is None:
        return
    # Not `state`, where the running driver would take the file for one that it cannot restore.
    top = Folder(found.session, found.checkpoint)
    folders = [each for each in (top, top.below(OFFSETS), top.below("commits")) if each.exists("")]
    require_writable_folders(found, [top] if is_moved and not folders else folders)


def _require_known_content(found: FoundQuery, files: CheckpointFiles) -> None:
    # The rewind replaces a state that is incomplete.
    with work_folder(found.session) as work, suppress(IncompleteState):
        try:
            operators_of(state_folder(files, work), sys.maxsize)
        except UnknownState as error:
            raise _refusal(found, str(error), "move it away if Spark does not need it") from None


def rate_limit(found: FoundQuery) -> int:
    """The lowest `maxOffsetsPerTrigger` of the query's sources; 0 if that is not known."""
    return 0 if found.frame is None else offsets_limit(found.frame)


def require_table_input(
    session: SparkSession,
    sources: Sequence[StreamedTable],
    start: TableOffset,
    end: TableOffset | None,
    replay: ReplayStart | None,
    kept: Mapping[str, int] | None = None,
) -> list[int]:
    """Raise `InvalidInput` unless one of the `sources` still has all between these two offsets, or else up to its end.

    If the rewind removes rows, the table's log must also last until their `replay`. The result then has the latest start
    for which it does, unless it never expires. `kept` is as in `SparkPosition`.
    """
    opened = ((each.path, SourceTable(session, each.path, each.flags)) for each in sources)
    if not (tables := [(path, table) for path, table in opened if table.has(start)]):
        paths = ", ".join(without_secrets(source.path) for source in sources)
        raise InvalidInput("a source table was deleted or replaced", tables=paths, hint=READ_AGAIN_HINT)
    latest_ms = []
    for path, table in tables:
        if reason := table.why_unreadable(start, end, kept or {}):
            raise _unreadable(path, reason)
        if replay is not None and (expiry_ms := table.expiry_ms(start)) is not None:
            latest_ms.append(expiry_ms - MARGIN_MS)
            if replay.at_ms > latest_ms[-1]:
                hint = replay.explained("raise its delta.logRetentionDuration, or choose a later time")
                raise _unreadable(path, f"version {start.version} is about to expire from its log", hint)
    return latest_ms


def _unreadable(path: str, reason: str, hint: str = "choose a later time") -> InvalidInput:
    table = without_secrets(path)
    return InvalidInput("the source table cannot be read again from this point", table=table, reason=reason, hint=hint)


def move(found: FoundQuery, step: MoveCheckpoint) -> Moved:
    """Carry the step out."""
    batch, position = step.batch, step.position
    locations = _locations(found, position)
    checkpoint = MovableCheckpoint(found.session, locations.checkpoint)
    _require_own(found, checkpoint, locations, position, step.query_ids)
    # Otherwise the next start would finish it, with the offsets from before this rewind.
    HeldCheckpoint(found.session, locations.checkpoint).finish_jump()
    last = _last_offsets(checkpoint, batch, position)
    sink = open_folder(found.session, locations.file_sink) if locations.file_sink else None
    with opened_state(found.session, found.settings, position, verifies=False) as state:
        moved = checkpoint.move_back(
            position.query_id, batch, position.offsets, sink, known_batch=step.known_batch, state=state
        )
    return Moved(moved, last)


def _locations(found: FoundQuery, position: SparkPosition) -> Locations:
    """The locations in the deployed code, or those at the point if the script starts the query only later."""
    if found.frame is None or found.planned is None or found.checkpoint is None:
        return position.locations
    return locations_of(found.frame, found.planned.writer, found.checkpoint)


def _require_own(
    found: FoundQuery,
    checkpoint: MovableCheckpoint,
    locations: Locations,
    position: SparkPosition,
    query_ids: Collection[str],
) -> None:
    """Raise `InvalidInput` unless the checkpoint is one of the query's, or is lost from where it was at the point."""
    if query_id := checkpoint.is_readable() and checkpoint.query_id():
        if query_id not in {*query_ids, position.query_id}:
            raise _refusal(found, "another job has replaced its checkpoint since then")
    elif without_secrets(locations.checkpoint) != position.locations.checkpoint:
        raise _refusal(found, "its checkpoint had another location then")


def _last_offsets(checkpoint: MovableCheckpoint, batch: int, position: SparkPosition) -> Sequence[str] | None:
    return checkpoint.planned().offsets if checkpoint.continues(position.query_id, batch) else None


def _refusal(found: FoundQuery, reason: str, hint: str = READ_AGAIN_HINT) -> InvalidInput:
    return InvalidInput("query cannot be rewound to this point", query=found.record.name, reason=reason, hint=hint)
