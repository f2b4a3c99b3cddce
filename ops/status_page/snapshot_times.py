"""Finds each pipeline's newest snapshot in the background, so that slow object storage does not delay the page."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

import structlog

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import PipelineDefinition
from statestore.config import SnapshotConfig
from statestore.errors import RollforwardError
from statestore.snapshots.service import Snapshots

log = structlog.get_logger()
PAUSE_S_MIN = 15.0
# Each task takes one listing. With many tasks the pause grows, so that listing takes a twentieth of the time.
_PAUSE_FACTOR = 20
_WAIT_S = 1.0
_TIMEOUT_S = 5.0
# By pipeline name and deployment time: the Unix time of the newest snapshot of any task, or None if there is none.
Times = dict[tuple[str, float], float | None]


class SnapshotTimes:
    """Caches the listings. They are renewed only while the page is requested. Not thread-safe."""

    def __init__(self) -> None:
        self._times: Times | None = None
        self._due_at = 0.0
        self._thread: threading.Thread | None = None

    def get(self, settings: Settings, pipelines: Sequence[PipelineDefinition]) -> Times | None:
        """The times that are known, or None until the first listing has ended.

        A pipeline is missing if its snapshots could not be listed, or if it is newer than the listing.
        """
        config = settings.snapshot_config()
        is_listing = self._thread is not None and self._thread.is_alive()
        if config is not None and not is_listing and time.monotonic() >= self._due_at:
            self._thread = threading.Thread(
                target=self._list, args=(config, settings, pipelines), name="snapshot-times", daemon=True
            )
            self._thread.start()
            self._thread.join(_WAIT_S)
        return self._times

    def _list(self, config: SnapshotConfig, settings: Settings, pipelines: Sequence[PipelineDefinition]) -> None:
        started = time.monotonic()
        times: Times = {}
        impatient = replace(config, objects=replace(config.objects, attempts=1, timeout_s=_TIMEOUT_S))
        try:
            with closing(Snapshots(impatient)) as snapshots:
                for row in pipelines:
                    try:
                        stages = deployed_stages(row)
                    except Exception as error:  # A corrupt definition may raise anything, and affects no other.
                        log.warning("could not read a pipeline's stages", pipeline=row.name, error=str(error))
                        continue
                    layouts = [
                        snapshots.repository(spec, stage.batches_topic_id).layout
                        for stage in stages
                        for spec in stage.task_specs(settings.states)
                    ]
                    written = (
                        info.modified_at_s
                        for layout in layouts
                        for info in snapshots.objects.list(layout.manifests)
                        if layout.batch_of(info.key) is not None
                    )
                    times[row.name, row.deployed_at] = max(written, default=None)
        except RollforwardError as error:
            log.warning("could not list the snapshots", error=str(error))
        finally:
            self._times = times
            self._due_at = time.monotonic() + max(PAUSE_S_MIN, _PAUSE_FACTOR * (time.monotonic() - started))
