"""Completes the point that a revision begins from with the marks of the tables that it is the first to declare."""

from dataclasses import replace

from pipelines.tables.base import IS_FOLLOWED, TABLES, SinkMark, is_of_function
from statestore.snapshots.points import PointStore


def add_table_marks(store: PointStore, batch: int, sink: SinkMark | None) -> None:
    """`sink` is a mark that was taken after this batch, and before any later call. The batch must have a point."""
    if sink is None or not is_of_function(sink):
        return
    point = store.read([each for each in store.entries() if each.batch == batch][-1])
    if point.sink is not None and not is_of_function(point.sink):
        return
    known = [] if point.sink is None else point.sink[TABLES]
    added = [each for each in sink[TABLES] if all(each["location"] != old["location"] for old in known)]
    was_followed = point.sink is not None and point.sink.get(IS_FOLLOWED, False)
    if added or (sink.get(IS_FOLLOWED) and not was_followed):
        # A backfill since the point's own time is still undone.
        store.put(replace(point, sink={**sink, "at_ms": point.at_ms, TABLES: [*known, *added]}))
