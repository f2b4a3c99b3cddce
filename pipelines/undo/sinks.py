"""Checks and restores the sink of a script's query."""

from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

from pipelines.backfill.scripts.judgement import objection_to
from pipelines.metastore.function_calls import Calls, FunctionHistory, Objection, objection_of_calls
from pipelines.metastore.pipeline_body import PipelineBody, empty_body
from pipelines.metastore.registry import Registry
from pipelines.metastore.revisions import revisions_of
from pipelines.metastore.table_summaries import read_summaries, record_summaries
from pipelines.plan.stage import Stage
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.lineage import location_of
from pipelines.scripts.deployment.declared_tables import tables_of
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.lineage import definitions_with, started_queries, stream_readers
from pipelines.tables.base import LATER_POINT, LOST_EDITS, SIBLINGS, Checked, Mark, Restorable, Table, not_restorable
from pipelines.tables.formats import format_named
from pipelines.tables.marks import marked_location, restorable_sink
from pipelines.tables.open import open_marked, open_sink
from pipelines.tables.replayed import Doubt, Replayed
from pipelines.tables.sources import undone_after
from pipelines.tables.summary import SINK
from pipelines.tables.written import function_tables, summaries_of
from pipelines.undo.aliases import aliases_of
from pipelines.undo.found import FoundQuery, require_writable_folders
from pipelines.undo.readers import DROP_READERS, SHARED_WITH_READERS, Undone, require_no_stream
from pipelines.undo.sink_plan import Effect, SinkPlan, is_declared_idempotent, plain_sink_plan
from statestore.errors import InvalidInput
from statestore.snapshots.points import RestorePoint

OUTSIDE_STREAMS = "a job outside Rollforward that streams from this sink fails at the removal, or gets the rows twice"


class CheckedSink(NamedTuple):
    """A sink's `location` as lineage spells it, what a restore would do, and the `mark` that the restore needs for that."""

    location: str
    checked: Checked
    warnings: list[str]
    mark: Mark


def with_doubt(point: RestorePoint, body: PipelineBody, code: str, *, has_other_input: bool) -> RestorePoint:
    """The point, with the doubt in its sink's mark. `code` will replay, and `body` is the deployed definition.

    has_other_input: the rewind changes the columns of a table from which the query streams.
    """
    if point.sink is None:
        return point
    doubt = Doubt.INPUT if has_other_input else None if _is_known(code, body, point.revision) else Doubt.CODE
    is_other_code = any(each.code != code for each in revisions_of(body) if each.number >= point.revision)
    return replace(point, sink=Replayed(doubt, is_other_code=is_other_code).added_to(point.sink))


def _is_known(code: str, body: PipelineBody, revision: int) -> bool:
    """Whether the code is that of the point's revision, or else the only other one that can have written since."""
    codes = {each.number: each.code for each in revisions_of(body)}
    first = max(revision, 1)
    if first not in codes:
        return False
    return code == codes[first] or {each for number, each in codes.items() if number > first} <= {codes[first], code}


def check_sink(
    found: FoundQuery,
    registry: Registry,
    mark: Mark | None,
    *,
    stages: Sequence[Stage] = (),
    history: FunctionHistory | None = None,
    taken: Collection[str] = (),
) -> SinkPlan:
    """The plan for a query's sink, given its mark at the point. It changes nothing.

    stages: the query's, if it runs on the engine.
    history: that of its function, from the current definition. Without it, only the script's own record counts.
    taken: the queries, each as `pipeline.query`, that may stream from the sink, because the rewind takes them along.

    Raises `InvalidInput` if the sink's rows would have to be removed, and cannot be.
    """
    assert found.row.script is not None
    deployed, record = Script.from_json(found.row.script), found.record
    history = history or FunctionHistory.of({**empty_body(), "script": found.row.script}, record.name)
    objection = None
    if is_declared_idempotent(deployed, record.name):
        objection = function_objection(found, history.own(deployed.code), history.earlier(deployed.code))
    targets = list(dict.fromkeys(f"{kind} {target}" for kind, target, *_ in history.known_writes()["writes"]))
    unrestored = plain_sink_plan(deployed, record, stages, is_safe=objection is None, targets=targets)
    if objection is not None:
        why = f"--idempotent does not count, because the foreachBatch function {objection.reason}"
        why += f"; {objection.hint}" if objection.hint else ""
        unrestored = replace(unrestored, warnings=(why, *unrestored.warnings))
    if mark is None:
        return unrestored
    if (sink := check_marked(found, mark)) is None:
        changed = f"the sink has changed: at the point the query appended to {mark['url']}, which is left as it is"
        return replace(unrestored, warnings=(changed, *unrestored.warnings))
    require_unread(found, registry, sink.location, mark, taken, sink.checked)
    return SinkPlan(
        Effect.REMOVED,
        unrestored.sink,
        sink.checked.text,
        (OUTSIDE_STREAMS, *sink.warnings),
        mark=with_lost_edits(sink.mark, sink.checked) if sink.checked.redefines or sink.checked.lost_edits else None,
        changes_columns=sink.checked.changes_columns,
        lost_edits=lost_edits_of(sink.location, sink.checked),
    )


def with_lost_edits(mark: Mark, checked: Checked) -> Mark:
    """The mark for a plan, whose restore then undoes those edits and no later one."""
    return {**mark, LOST_EDITS: [each.version for each in checked.lost_edits]} if checked.lost_edits else mark


def lost_edits_of(location: str, checked: Checked) -> tuple[str, ...]:
    """One table's part of a plan's `lost_edits`."""
    return (f"{', '.join(map(str, checked.lost_edits))} of {location}",) if checked.lost_edits else ()


def check_marked(found: FoundQuery, mark: Mark) -> CheckedSink | None:
    """Check the restore of a query's sink. None if the sink is another now."""
    with jvm.active(found.session):
        if (table := _current_table(found, mark)) is None:
            return None
        sink, mark = table.restorable(), _with_columns(found, mark)
        checked = _checked(found, sink, mark)
        return CheckedSink(_location(found, mark["url"]), checked, sink.warnings(), mark)


def _with_columns(found: FoundQuery, mark: Mark) -> Mark:
    """The mark with the columns that the replay writes, if the query's plan shows them."""
    if found.frame is None or found.planned is None or Replayed.of(mark).doubt is Doubt.INPUT:
        return mark
    columns = [{**each.jsonValue(), "metadata": {}} for each in found.frame.schema.toNullable()]
    return Replayed(None, columns, found.planned.writer.partition_by).added_to(mark)


def check_table(found: FoundQuery, mark: Mark) -> tuple[Checked, list[str]]:
    """What a restore of a function's table would do, and its warnings."""
    with jvm.active(found.session):
        table = open_marked(found.session, mark).restorable()
        return _checked(found, table, mark), table.warnings()


def _checked(found: FoundQuery, sink: Restorable, mark: Mark) -> Checked:
    checked = sink.check({**mark, SIBLINGS: started_queries(found.row)}, owner_name(found), found.checkpoint)
    require_writable_folders(found, (each for each in sink.written_folders() if each.exists("")))
    return checked


def require_complete_sink(found: FoundQuery, since_ms: int) -> None:
    """Raise `InvalidInput` if the replay of a query in complete mode would not undo a change of its table's definition."""
    record = found.record
    replaces_table = record.output_mode == "complete" and record.outputs and not record.declared_tables
    if not replaces_table or found.frame is None or found.planned is None:
        return
    writer = found.planned.writer
    with jvm.active(found.session):
        reason = open_sink(found.session, writer).why_not_rewritten(found.frame.schema, writer, since_ms)
    if reason:
        raise InvalidInput(
            "the undone code has changed the sink's definition, which the replay does not fit",
            query=found.record.name,
            reason=reason,
            hint="give the right code's sink the option overwriteSchema=true, deploy it with --replace, "
            "and rewind without --revert",
        )


def require_unread(
    found: FoundQuery,
    registry: Registry,
    location: str,
    mark: Mark,
    taken: Collection[str],
    checked: Checked | None = None,
) -> None:
    """Raise `InvalidInput` if a query that is not `taken` streams from a sink from which rows have to be removed.

    checked: the finding for a new rewind, which can take no reader along if other writers' rows stay.
    """
    rows, aliases = definitions_with(registry, found.row), aliases_of(found, registry, location)
    if checked is not None and checked.is_shared and (readers := stream_readers(rows, location, aliases)):
        hint = f"{LATER_POINT}, or {DROP_READERS}"
        raise not_restorable(location, SHARED_WITH_READERS, hint, readers=", ".join(each.name for each in readers))
    # If no rows follow the point, as after a lost checkpoint, a reader notices nothing.
    has_readers = any(each.name not in taken for each in stream_readers(rows, location, aliases))
    if has_readers and has_changed_since(found, mark):
        require_no_stream(registry, found.row, found.record.name, location, taken, aliases)


def has_changed_since(found: FoundQuery, mark: Mark) -> bool:
    """Whether a restore of the marked sink would remove or bring back any rows."""
    with jvm.active(found.session):
        return _marked_sink(found, mark).has_changed(mark, found.checkpoint)


def undone_by(found: FoundQuery, registry: Registry, location: str, mark: Mark) -> Undone | None:
    """What the readers of the marked table or folder lose; None if nothing."""
    aliases = aliases_of(found, registry, location)
    if not format_named(mark["log"]).has_versions:
        return Undone(location, aliases=aliases) if has_changed_since(found, mark) else None
    with jvm.active(found.session):
        undone = undone_after(found.session, mark["url"], mark["version"])
    return None if undone is None else Undone(location, *undone, mark["url"], aliases)


def restore_marked(found: FoundQuery, mark: Mark, rewind_id: str) -> str:
    """Restore the marked sink, and say how to read the removed rows."""
    with jvm.active(found.session):
        restored = _marked_sink(found, mark).restore(mark, owner_name(found), found.checkpoint, rewind_id)
        _store_summaries(found, mark)
        return restored


def function_objection(found: FoundQuery, own: Calls, earlier: Sequence[Calls]) -> Objection | None:
    """Why the query's function must not get old rows again, given its `own` calls and those of `earlier` revisions."""
    if found.frame is None or found.planned is None:
        # Its driver has read the source, and has recorded the outcome with its calls.
        return objection_of_calls(own, earlier, reads_id=True)
    return objection_to(found.planned.writer.function, found.frame, own, earlier)


def _store_summaries(found: FoundQuery, mark: Mark) -> None:
    """Store what the query's tables hold after a restore, because its driver may stay stopped."""
    record, session = found.record, found.session
    if record.declared.sink.is_batch_function:
        script = Script.from_json(found.row.script or {})
        seen = {write[1]: ref for write, ref in zip(record.writes, record.written, strict=True)}
        tables = function_tables(session, tables_of(script.written_tables, record, script.queries), seen)
    else:
        tables = {SINK: _current_table(found, mark) or open_marked(session, mark)}
    with closing(Registry(found.settings.metastore)) as registry:
        before = read_summaries(registry.engine, found.row).get(record.name, {})
        record_summaries(registry.engine, found.row, record.name, summaries_of(session, tables, before))


def _current_table(found: FoundQuery, mark: Mark) -> Table | None:
    """The marked table, if the query still appends to it."""
    marked = _location(found, mark["url"])
    if found.planned is None:
        is_same = found.record.outputs == (marked,) and found.record.output_mode == "append" and not found.record.writes
        return open_marked(found.session, mark) if is_same else None
    if (table := restorable_sink(found.session, found.planned.writer)) is None:
        return None
    log, url = marked_location(table)
    return table if url and (log, _location(found, url)) == (mark["log"], marked) else None


def _marked_sink(found: FoundQuery, mark: Mark) -> Restorable:
    # The stored plan holds, even if the script has chosen another path since it was checked.
    return (_current_table(found, mark) or open_marked(found.session, mark)).restorable()


def _location(found: FoundQuery, url: str) -> str:
    return location_of(found.session, "parquet", url, None)


def owner_name(found: FoundQuery) -> str:
    """The query as the writer of a table."""
    return f"{found.row.name}/{found.record.name}"
