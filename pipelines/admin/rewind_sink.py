"""Checks and restores the sink of a script's query, in the process that has the script's Spark session."""

from __future__ import annotations

from collections.abc import Sequence

from pipelines.admin.script_query import FoundQuery
from pipelines.backfill.scripts.judgement import objection_to
from pipelines.metastore.function_calls import Calls, Objection, objection_of_calls
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.lineage import location_of
from pipelines.tables.base import Mark, Restorable, Table
from pipelines.tables.marks import marked_location, restorable_sink
from pipelines.tables.open import open_marked
from pipelines.tables.sources import undone_after


def check_marked(found: FoundQuery, mark: Mark) -> tuple[str, str, list[str]] | None:
    """The sink's location as lineage spells it, what a restore would do, and its warnings. None if the sink is another now."""
    with jvm.active(found.session):
        if (table := _current_table(found, mark)) is None:
            return None
        sink = table.restorable()
        return _location(found, mark["url"]), sink.check(mark, _owner(found), found.checkpoint), sink.warnings()


def check_table(found: FoundQuery, mark: Mark) -> tuple[str, list[str]]:
    """What a restore of a function's table would do, and its warnings."""
    with jvm.active(found.session):
        table = open_marked(found.session, mark).restorable()
        return table.check(mark, _owner(found), found.checkpoint), table.warnings()


def has_changed_since(found: FoundQuery, mark: Mark) -> bool:
    """Whether a restore of the marked sink would remove or bring back any rows."""
    with jvm.active(found.session):
        return _marked_sink(found, mark).has_changed(mark, found.checkpoint)


def undone_by(found: FoundQuery, mark: Mark) -> tuple[str, int, bool] | None:
    """`undone_after` for a marked table with versions."""
    with jvm.active(found.session):
        return undone_after(found.session, mark["url"], mark["version"])


def restore_marked(found: FoundQuery, mark: Mark, rewind_id: str) -> str:
    """Restore the marked sink, and say how to read the removed rows."""
    with jvm.active(found.session):
        return _marked_sink(found, mark).restore(mark, _owner(found), found.checkpoint, rewind_id)


def function_objection(found: FoundQuery, own: Calls, earlier: Sequence[Calls]) -> Objection | None:
    """Why the query's function must not get old rows again, given its `own` calls and those of `earlier` revisions."""
    if found.frame is None or found.planned is None:
        # Its driver has read the source, and has recorded the outcome with its calls.
        return objection_of_calls(own, earlier, reads_id=True)
    return objection_to(found.planned.writer.function, found.frame, own, earlier)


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


def _owner(found: FoundQuery) -> str:
    return f"{found.row.name}/{found.record.name}"
