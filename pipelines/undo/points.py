"""What a restore point holds of a query's sink and of its position on Spark, and the store that has those on Spark."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, cast

from pipelines.config.settings import Settings
from pipelines.metastore.checkpoint_uses import CheckpointUse
from pipelines.metastore.registry import PipelineDefinition
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.tables.base import SinkMark
from pipelines.undo.history import PointHistory
from statestore.errors import InvalidInput
from statestore.objects.open import open_objects
from statestore.snapshots.points import PointStore, RestorePoint, point_stores

READ_AGAIN_HINT = "to read its input again, choose a starting position, and deploy with `--replace --start-fresh QUERY`"
KEEPS_NO_CHECKPOINT = "the script keeps no checkpoint"


@dataclass(frozen=True)
class StreamedTable:
    """A table with versions that a query streams from. `flags` are the names of its options that are true, in lower case."""

    path: str
    flags: Sequence[str] = ()


@dataclass(frozen=True)
class Locations:
    """The URLs that a rewind needs. `file_sink` is empty for any other sink."""

    checkpoint: str
    file_sink: str = ""
    tables: Sequence[StreamedTable] = ()

    def masked(self, mask: Callable[[str], str]) -> Locations:
        """The same with `mask` applied to every URL."""
        tables = [replace(table, path=mask(table.path)) for table in self.tables]
        return Locations(mask(self.checkpoint), mask(self.file_sink), tables)


@dataclass(frozen=True)
class StoredState:
    """A copy of Spark's state: the prefix of its objects in the snapshot storage, and the SHA-256 of its index."""

    prefix: str
    index: str


@dataclass(frozen=True)
class SparkPosition:
    """Where a query stood after a batch.

    query_id: the id in its checkpoint.
    offsets: each source's line in Spark's offset log.
    sources: as in the query's record.
    topic_ids: by topic. Spark's offsets do not show that a topic was created again.
    state: None for a query without any.
    kept: only in a rewind's plan. By table id, the version of a source after which that rewind undoes all others.
    """

    query_id: str
    offsets: Sequence[str]
    sources: Sequence[Sequence[str]]
    topic_ids: Mapping[str, str]
    locations: Locations
    state: StoredState | None = None
    kept: Mapping[str, int] | None = None

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value is not None}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> SparkPosition:
        """The inverse of `to_json`."""
        tables = [StreamedTable(**each) for each in stored["locations"]["tables"]]
        state = StoredState(**stored["state"]) if "state" in stored else None
        return cls(**{**stored, "locations": Locations(**{**stored["locations"], "tables": tables}), "state": state})


def position_of(point: RestorePoint) -> SparkPosition:
    """That of a point of a query on Spark."""
    return SparkPosition.from_json(point.position)


def mark_of(point: RestorePoint) -> SinkMark | None:
    """What the query's sink held; None if it cannot be restored."""
    return cast("SinkMark | None", point.sink)


def restorable_record(row: PipelineDefinition, query: str) -> QueryRecord:
    """The record of a query on Spark. Raises `InvalidInput` if its source or its kind of state rules out a rewind."""
    records = Script.from_json(row.script).queries if row.script else ()
    record = next((each for each in records if each.name == query and each.engine == SPARK), None)
    if record is None:
        raise InvalidInput("pipeline has no such query on Spark", pipeline=row.name, query=query)
    if record.rewind_obstacle:
        raise InvalidInput("query cannot be rewound", query=query, reason=record.rewind_obstacle, hint=READ_AGAIN_HINT)
    return record


def checkpoint_point_store(
    row: PipelineDefinition, record: QueryRecord, query_id: str, settings: Settings
) -> PointStore | None:
    """The store for the points of the checkpoint with this id; None if snapshots are off."""
    if (config := settings.snapshot_config()) is None:
        return None
    incarnation = f"{row.deployed_at * 1000:.0f}-{record.fresh_at_ms}-{record.checkpoint}-{query_id}"
    return PointStore(open_objects(config.objects), row.name, record.name, incarnation)


def spark_point_store(row: PipelineDefinition, query: str, settings: Settings) -> PointHistory | None:
    """The points of all checkpoints at the query's location; None if there are none. Raises like `restorable_record`."""
    without_id = checkpoint_point_store(row, restorable_record(row, query), "", settings)
    if without_id is None:
        return None
    prefix = without_id.prefix.removesuffix("/")
    stores = {
        store.prefix.removeprefix(prefix).removesuffix("/"): store
        for store in point_stores(without_id.objects, row.name)
        if store.prefix.startswith(prefix)
    }
    in_use = row.checkpoints.get(query, CheckpointUse()).query_id
    return PointHistory(row.name, stores, in_use) if stores else None
