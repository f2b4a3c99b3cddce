"""Copies Spark's state for the restore points of one query, and keeps those copies within their limit."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import structlog
from pyspark.sql import SparkSession

from pipelines.checkpoint.entries import COMMIT_ENTRY
from pipelines.checkpoint.files import CheckpointFiles
from pipelines.checkpoint.move_back import OffsetEntry
from pipelines.checkpoint.state import CHECKPOINT_IDS, PROVIDER, UnknownState, provider_obstacle
from pipelines.checkpoint.state_copy import StateCopier, publish
from pipelines.checkpoint.state_folder import state_folder, work_folder
from pipelines.undo.points import StoredState
from statestore.config import SnapshotConfig
from statestore.failpoints import reach
from statestore.snapshots.points import PointStore, storage_time_s
from statestore.snapshots.spark_state import (
    bytes_max,
    collect_state,
    delete_superseded,
    state_repository,
    surplus_points,
)

log = structlog.get_logger()


class StatePoints:
    """For the checkpoint at `location`. One thread at a time may copy."""

    def __init__(self, session: SparkSession, location: str, pipeline: str, config: SnapshotConfig) -> None:
        self._files, self._pipeline, self._config = CheckpointFiles(session, location), pipeline, config
        self._moved = 0
        self._work: Path | None = None
        self._is_over_limit = self._has_deleted_superseded = False
        # The size of the last copy.
        self._bytes = 0

    @property
    def needs_thinning(self) -> bool:
        """Whether `thin` may have work."""
        return self._is_over_limit or (self._bytes > 0 and not self._has_deleted_superseded)

    @property
    def progress(self) -> int:
        """A number that changes while a copy advances, also within the download of one large file."""
        downloading = 0
        for file in self._work.glob("*") if self._work else ():
            with suppress(FileNotFoundError):
                downloading += file.stat().st_size
        return self._moved + downloading

    @contextmanager
    def copier(self, store: PointStore) -> Iterator[StateCopier]:
        """What all attempts at one point share."""
        with work_folder(self._files.session) as self._work:
            copier = StateCopier(state_folder(self._files, self._work), state_repository(store), self._work, self._add)
            try:
                yield copier
            finally:
                copier.discard_unused()
                self._work = None

    def _add(self, size: int) -> None:
        self._moved += size

    def copy(self, copier: StateCopier, store: PointStore, entry: OffsetEntry, at_ms: int) -> StoredState:
        """Store the state after a committed batch, or before the first. Raises `UnknownState` or `IncompleteState`."""
        started, repository = time.monotonic(), state_repository(store)
        commit = self._files.lines(f"commits/{entry.batch}") if entry.batch >= 0 else COMMIT_ENTRY.splitlines()
        if json.loads(commit[1]).get("stateUniqueIds"):
            raise UnknownState(CHECKPOINT_IDS)
        if obstacle := provider_obstacle(entry.metadata.get("conf", {}).get(PROVIDER)):
            raise UnknownState(obstacle)
        before = repository.files()
        index = copier.copy(entry.batch, at_ms, [entry.version, json.dumps(entry.metadata)], commit)
        manifest = publish(repository, index, self._pipeline, store.query)
        self._bytes = manifest.total_bytes
        self._is_over_limit = (manifest.stored_bytes or 0) > bytes_max(manifest.total_bytes, self._config)
        new = [file.bytes for file in manifest.files if file.sha256 not in before]
        log.info(
            "copied Spark's state",
            query=store.query,
            batch=entry.batch,
            files=len(index.files),
            bytes=manifest.total_bytes,
            uploaded_bytes=sum(new),
            uploaded_objects=len(new),
            seconds=round(time.monotonic() - started, 2),
        )
        return StoredState(repository.layout.prefix, manifest.files[0].sha256)

    def thin(self, store: PointStore) -> None:
        """Delete points until the others fit the limit. Garbage collection may run only daily, or never."""
        if not self._has_deleted_superseded:
            delete_superseded(store, self._config, state_bytes=self._bytes)
            self._has_deleted_superseded = True
        if self._is_over_limit:
            surplus = surplus_points(store, self._config, now_s=storage_time_s(store.objects, self._pipeline))
            store.delete(surplus.__contains__)
            reach("spark-state.thinned")
            collect_state(store, self._config)
            self._is_over_limit = False
