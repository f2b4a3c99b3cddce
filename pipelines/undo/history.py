"""The restore points of a query on Spark as one list, also if its checkpoint was lost and another has begun.

Each checkpoint has its own store, because its batch ids begin at 0.
"""

from collections.abc import Mapping
from dataclasses import replace
from heapq import merge

from pipelines.tables.base import OTHER_IDENTITIES
from statestore.snapshots.points import START, PointEntry, PointStore, RestorePoint


class PointHistory(PointStore):
    """Reads the `stores` of a query's checkpoints, which are given by their ids. Points are written to those stores.

    in_use: the id of the newest checkpoint, which may have no points; empty if it is not known.
    """

    def __init__(self, pipeline: str, stores: Mapping[str, PointStore], in_use: str) -> None:
        first = next(iter(stores.values()))
        super().__init__(first.objects, pipeline, first.query, "")
        self.query_ids = frozenset({*stores, in_use} - {""})
        self._stores = stores

    def entries(self) -> list[PointEntry]:
        """List the points, oldest first, including the undone ones."""
        entries = list(merge(*(store.entries() for store in self._stores.values()), key=lambda entry: entry.at_ms))
        revision = 0
        for at, entry in enumerate(entries):
            if entry.reason == START and at > 0:
                # Its sink has the rows of the earlier checkpoints, whose last revision may have no point.
                following = entries[at + 1 : at + 2]
                entries[at] = replace(entry, revision=max([revision, *(each.revision for each in following)]))
            revision = max(revision, entry.revision)
        return entries

    def of_checkpoint(self, query_id: str) -> list[PointEntry]:
        """List the points of the checkpoint with this id."""
        return self._stores[query_id].entries() if query_id in self._stores else []

    def read(self, entry: PointEntry) -> RestorePoint:
        """Raises `ObjectMissing`, `DataCorrupted` or `FormatUnsupported`."""
        point = replace(super().read(entry), revision=entry.revision)
        if point.sink is not None and (others := self.query_ids - {point.sink["identity"]}):
            return replace(point, sink={**point.sink, OTHER_IDENTITIES: sorted(others)})
        return point

    def undo_after(self, point: RestorePoint, query_id: str, *, until: int) -> None:
        """Record a rewind to a point of the checkpoint with this id, after which `until` is the last batch id."""
        for each_id, store in self._stores.items():
            if each_id == query_id:
                store.undo(after=point.batch, until=max(until, store.last_batch()))
            elif later := [entry.batch for entry in store.entries() if entry.at_ms > point.at_ms]:
                store.undo(after=later[0] - 1, until=later[-1])

    def _mark(self, name: str) -> None:
        # The store of the newest point is the last to expire.
        newest = max(self._stores.values(), key=lambda store: max((each.at_ms for each in store.entries()), default=0))
        newest._mark(name)

    def _names(self) -> list[str]:
        return [name for store in self._stores.values() for name in store._names()]
