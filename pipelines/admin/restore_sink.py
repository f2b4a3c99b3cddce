"""Checks and restores the sink of a script's query, in the process that has the script's Spark session."""

from __future__ import annotations

from collections.abc import Sequence

from pipelines.admin.script_query import FoundQuery
from pipelines.backfill.scripts.judgement import objection_to
from pipelines.delivery.formats import CommitLog
from pipelines.delivery.hadoop import Folder
from pipelines.delivery.restore.base import Mark, Restorable
from pipelines.delivery.restore.marks import RESTORES, restorable_target
from pipelines.metastore.function_calls import Calls, Objection, objection_of_calls
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.lineage import location_of


def check_marked(found: FoundQuery, mark: Mark) -> tuple[str, str] | None:
    """The sink's location as lineage spells it, and what a restore would do; None if the query now has another sink."""
    with jvm.active(found.session):
        if (folder := _current_folder(found, mark)) is None:
            return None
        return _location(found, mark["url"]), _sink(found, mark, folder).check(mark, _owner(found), found.checkpoint)


def has_changed_since(found: FoundQuery, mark: Mark) -> bool:
    """Whether a restore of the marked sink would remove or bring back any rows."""
    with jvm.active(found.session):
        folder = _current_folder(found, mark) or Folder(found.session, mark["url"])
        return _sink(found, mark, folder).has_changed(mark, found.checkpoint)


def restore_marked(found: FoundQuery, mark: Mark, rewind_id: str) -> str:
    """Restore the marked sink, and say how to read the removed rows."""
    with jvm.active(found.session):
        # The stored plan holds, even if the script has chosen another path since it was checked.
        folder = _current_folder(found, mark) or Folder(found.session, mark["url"])
        return _sink(found, mark, folder).restore(mark, _owner(found), found.checkpoint, rewind_id)


def function_objection(found: FoundQuery, own: Calls, earlier: Sequence[Calls]) -> Objection | None:
    """Why the query's function must not get old rows again, given its `own` calls and those of `earlier` revisions."""
    if found.frame is None or found.planned is None:
        # Its driver has read the source, and has recorded the outcome with its calls.
        return objection_of_calls(own, earlier, reads_id=True)
    return objection_to(found.planned.writer.function, found.frame, own, earlier)


def _current_folder(found: FoundQuery, mark: Mark) -> Folder | None:
    """The marked folder, if the query still appends to it."""
    marked = _location(found, mark["url"])
    if found.planned is None:
        is_same = found.record.outputs == (marked,) and found.record.output_mode == "append" and not found.record.writes
        return Folder(found.session, mark["url"]) if is_same else None
    if (target := restorable_target(found.session, found.planned.writer)) is None:
        return None
    log, folder = target
    return folder if (log, _location(found, folder.url())) == (mark["log"], marked) else None


def _sink(found: FoundQuery, mark: Mark, folder: Folder) -> Restorable:
    return RESTORES[CommitLog(mark["log"])](found.session, folder)


def _location(found: FoundQuery, url: str) -> str:
    return location_of(found.session, "parquet", url, None)


def _owner(found: FoundQuery) -> str:
    return f"{found.row.name}/{found.record.name}"
