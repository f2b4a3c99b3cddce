"""Restore points: the consistent versions of a query that a rewind can return to. They are kept in object storage.

    <pipeline>/restore.points/<query>/<incarnation>/point_<batch>_<time in ms>_<revision>_<reason>.json
                                                    undone_<batch>_<batch>
                                                    stopped_<batch>_<id of a start>
                                                    compaction_..., see `compaction.py`

A point is written after all the snapshots that it names, and deleted before them. Its key has all that choosing a point
needs, so that takes one listing. An empty `undone` object says that a rewind has discarded the batches after the first
number, up to the second. Batch numbers are not reused, so it also covers a point that is written late. An empty `stopped`
object says that a run of a query on Spark has ended at the point of that batch, and had begun no later batch.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from typing import Any

from statestore.errors import DataCorrupted, FormatUnsupported
from statestore.log.batch_log import RollbackPoint, TaskPoint
from statestore.objects.base import ObjectMissing, ObjectStore
from statestore.snapshots.compaction import Compaction, CompactionHistory, change_name
from statestore.snapshots.layout import pipeline_prefix, topic_folder
from statestore.snapshots.leases import drop_lease, put_dated_lease

FORMAT = 1
# Why a point was taken.
START, INTERVAL, STOP, REPLACEMENT = "start", "interval", "stop", "replacement"
_POINT = re.compile(r"point_(?P<batch>-?\d+)_(?P<at_ms>\d+)_(?P<revision>\d+)_(?P<reason>[a-z]+)\.json")
_UNDONE = re.compile(r"undone_(?P<after>-?\d+)_(?P<until>-?\d+)")
_STOPPED = "stopped_"
_STORE = re.compile(r"(?P<query>[^/]+)/id_(?P<incarnation>[^/]+)/[^/]+")


@dataclass(frozen=True)
class RestorePoint:
    """A query between two triggers, as it was at the time `at_ms`.

    batch: the last finished batch; -1 before the first.
    revision: no later revision of the pipeline has computed any of this version. 0 if none has.
    stages, plans, topics: on the engine, each stage's position, the hash of its plan and the id of its batches topic.
    position: on Spark, the query's place in its checkpoint, as JSON. `plans` may have the hash of the plan of its state.
    sink: what the sink held, as JSON. None if the sink cannot be restored.
    """

    query: str
    at_ms: int
    batch: int
    revision: int
    reason: str
    stages: tuple[RollbackPoint, ...] = ()
    plans: tuple[str, ...] = ()
    position: Any = None
    sink: Any = None
    topics: tuple[str, ...] = ()

    def to_json(self) -> dict[str, Any]:
        return {"format": FORMAT, **asdict(self)}

    @classmethod
    def from_json(cls, stored: dict[str, Any]) -> RestorePoint:
        """Raises `FormatUnsupported` for a point of a later release."""
        fields = dict(stored)
        if (found := fields.pop("format")) != FORMAT:
            raise FormatUnsupported("restore point has an unsupported format version", found=found, supported=FORMAT)
        fields["stages"] = tuple(
            RollbackPoint(**{**stage, "tasks": tuple(TaskPoint(**task) for task in stage["tasks"])})
            for stage in fields["stages"]
        )
        fields["plans"], fields["topics"] = tuple(fields["plans"]), tuple(fields["topics"])
        return cls(**fields)


@dataclass(frozen=True)
class PointEntry:
    """What a listing says about a point. `is_undone` is true if a rewind has discarded its batch."""

    key: str
    batch: int
    at_ms: int
    revision: int
    reason: str
    is_undone: bool = False


class PointStore:
    """The restore points of one query. `incarnation` is an id that changes whenever the query begins a new history."""

    def __init__(self, objects: ObjectStore, pipeline: str, query: str, incarnation: str) -> None:
        self.objects = objects
        self.query = query
        self.prefix = f"{_points_prefix(pipeline)}{query}/{topic_folder(incarnation)}/"

    def put(self, point: RestorePoint) -> None:
        """Store a point. Its snapshots must be complete."""
        key = f"{self.prefix}point_{point.batch}_{point.at_ms}_{point.revision}_{point.reason}.json"
        self.objects.put(key, json.dumps(point.to_json(), separators=(",", ":")).encode())

    def undo(self, *, after: int, until: int) -> None:
        """Record that a rewind discards the batches after `after`, up to and including `until`."""
        if after < until:
            self.objects.put(f"{self.prefix}undone_{after}_{until}", b"")

    def record_stop(self, batch: int, start: str) -> None:
        """Record that the run with this id has ended at the point of this batch."""
        earlier = [self.prefix + name for name in self._names() if name.startswith(_STOPPED)]
        self.objects.delete(earlier)
        self._mark(f"{_STOPPED}{batch}_{start}")

    def has_stopped_at(self, batch: int, start: str) -> bool:
        """Whether that was recorded."""
        return f"{_STOPPED}{batch}_{start}" in self._names()

    def record_compaction(self, topic: str, at_ms: int, compaction: Compaction | None) -> None:
        """Record a source topic's settings at this time, unless they are the same as before."""
        if not self.compaction().ends_with(topic, compaction):
            self._mark(change_name(topic, at_ms, compaction))

    def record_passing_compaction(self, topic: str, at_ms: int, compaction: Compaction) -> None:
        """Record settings that a command has seen, for that moment only. A running driver may never see them end."""
        history = self.compaction()
        if not history.ends_with(topic, compaction):
            self._mark(change_name(topic, at_ms + 1, history.newest(topic)))
            self._mark(change_name(topic, at_ms, compaction))

    def compaction(self) -> CompactionHistory:
        """List the compaction settings that the source topics have had."""
        return CompactionHistory(self._names())

    def entries(self) -> list[PointEntry]:
        """List the points, oldest first, including the undone ones."""
        names = self._names()
        undone = _undone_batches(names).values()
        entries = []
        for match in filter(None, map(_POINT.fullmatch, names)):
            batch, at_ms, revision = int(match["batch"]), int(match["at_ms"]), int(match["revision"])
            is_undone = any(batch in batches for batches in undone)
            entries.append(PointEntry(self.prefix + match[0], batch, at_ms, revision, match["reason"], is_undone))
        return sorted(entries, key=lambda entry: (entry.batch, entry.at_ms))

    def last_batch(self) -> int:
        """The highest batch that a point or a rewind has recorded; -1 if there is none."""
        names = self._names()
        points = (int(match["batch"]) for match in map(_POINT.fullmatch, names) if match)
        return max([-1, *points, *(batches[-1] for batches in _undone_batches(names).values())])

    def delete(self, is_expired: Callable[[PointEntry], bool]) -> None:
        """Delete points, and then the records of rewinds and of compaction settings that precede all the others."""
        entries = self.entries()
        if expired := [entry.key for entry in entries if is_expired(entry)]:
            self.objects.delete(expired)
            kept, names = [entry for entry in entries if not is_expired(entry)], self._names()
            oldest = min((entry.batch for entry in kept), default=math.inf)
            unneeded = [name for name, batches in _undone_batches(names).items() if batches.stop <= oldest]
            unneeded += CompactionHistory(names).unneeded(min((entry.at_ms for entry in kept), default=None))
            unneeded += [name for name in names if name.startswith(_STOPPED) and not kept]
            self.objects.delete([self.prefix + name for name in unneeded])

    def forget_lost(self, *, after: int, before_ms: int) -> None:
        """Delete what was stored before a time about batches after `after`, the newest that Kafka had then.

        There are such batches only if Kafka was restored from a backup, and their numbers will be used again.
        """
        lost = [entry.key for entry in self.entries() if entry.batch > after and entry.at_ms < before_ms]
        if not lost:
            return
        undone = _undone_batches(self._names())
        self.objects.delete(lost)
        self.objects.delete([self.prefix + name for name, batches in undone.items() if batches[-1] > after])

    def _mark(self, name: str) -> None:
        self.objects.put(self.prefix + name, b"")

    def _names(self) -> list[str]:
        return [info.key.removeprefix(self.prefix) for info in self.objects.list(self.prefix)]

    def newest(self, *, at_ms: int | None = None, before_revision: int | None = None) -> RestorePoint | None:
        """The newest point that is not undone, at or before a time, and from before a revision computed anything."""
        for entry in reversed(self.entries()):
            is_in_time = at_ms is None or entry.at_ms <= at_ms
            is_before = before_revision is None or entry.revision < before_revision
            if is_in_time and is_before and not entry.is_undone and (point := self._try_read(entry)):
                return point
        return None

    def read(self, entry: PointEntry) -> RestorePoint:
        """Raises `ObjectMissing`, `DataCorrupted` or `FormatUnsupported`."""
        body = self.objects.get(entry.key)
        try:
            return RestorePoint.from_json(json.loads(body))
        except (ValueError, TypeError, KeyError) as error:
            hint = "delete the object; the other restore points do not depend on it"
            raise DataCorrupted("restore point is unreadable", key=entry.key, error=error, hint=hint) from error

    def read_all(self, entries: Sequence[PointEntry]) -> list[RestorePoint]:
        """Read points concurrently. Skips those that were deleted since they were listed."""
        with ThreadPoolExecutor(self.objects.parallel, thread_name_prefix="points") as workers:
            return list(filter(None, workers.map(self._try_read, entries)))

    def _try_read(self, entry: PointEntry) -> RestorePoint | None:
        try:
            return self.read(entry)
        except ObjectMissing:
            return None


def point_stores(objects: ObjectStore, pipeline: str) -> list[PointStore]:
    """The stores of all queries and incarnations that have objects under this pipeline's name."""
    prefix = _points_prefix(pipeline)
    matches = (_STORE.fullmatch(info.key.removeprefix(prefix)) for info in objects.list(prefix))
    found = dict.fromkeys((match["query"], match["incarnation"]) for match in matches if match)
    return [PointStore(objects, pipeline, query, incarnation) for query, incarnation in found]


def storage_time_s(objects: ObjectStore, pipeline: str) -> float:
    """The time by the storage's clock, so that a machine with a wrong one cannot expire a pipeline's points."""
    lease = put_dated_lease(objects, _points_prefix(pipeline), "collection", (), 60.0)
    drop_lease(objects, lease)
    return lease.now_s


def _points_prefix(pipeline: str) -> str:
    return f"{pipeline_prefix(pipeline)}restore.points/"


def _undone_batches(names: Iterable[str]) -> dict[str, range]:
    matches = filter(None, map(_UNDONE.fullmatch, names))
    return {match[0]: range(int(match["after"]) + 1, int(match["until"]) + 1) for match in matches}
