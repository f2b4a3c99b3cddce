"""Finds each pipeline's newest snapshot in the background, so that slow object storage does not delay the page."""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial

import structlog

from ops.actions.expired_points import state_repositories
from ops.observability.background import BackgroundReading, Deployment
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import PipelineDefinition
from statestore.config import SnapshotConfig
from statestore.errors import RollforwardError
from statestore.snapshots.service import Snapshots

log = structlog.get_logger()
PAUSE_S_MIN = 15.0
_TIMEOUT_S = 5.0
# By pipeline name and deployment time: the Unix time of the newest snapshot of any task, or None if there is none.
Times = dict[Deployment, float | None]


class SnapshotTimes:
    """Caches the listings. They are renewed only while the page is requested."""

    def __init__(self) -> None:
        self._reading: BackgroundReading[float | None] = BackgroundReading("snapshot-times", pause_s_min=PAUSE_S_MIN)

    def get(self, settings: Settings, pipelines: Sequence[PipelineDefinition]) -> Times | None:
        """The times that are known, or None until the first listing has ended.

        A pipeline is missing if its snapshots could not be listed, or if it is newer than the listing.
        """
        config = settings.snapshot_config()
        return None if config is None else self._reading.get(partial(_list, config, settings, pipelines))


def _list(config: SnapshotConfig, settings: Settings, pipelines: Sequence[PipelineDefinition]) -> Times:
    times: Times = {}
    impatient = replace(config, objects=replace(config.objects, attempts=1, timeout_s=_TIMEOUT_S))
    try:
        with closing(Snapshots(impatient)) as snapshots:
            for row in pipelines:
                try:
                    stages, of_spark = deployed_stages(row), state_repositories(row, snapshots.objects)
                except Exception as error:  # A corrupt definition may raise anything, and affects no other.
                    log.warning("could not read a pipeline's stages", pipeline=row.name, error=str(error))
                    continue
                layouts = [
                    snapshots.repository(spec, stage.batches_topic_id).layout
                    for stage in stages
                    for spec in stage.task_specs(settings.states)
                ]
                layouts += [each.layout for each in of_spark.values()]
                written = (
                    info.modified_at_s
                    for layout in layouts
                    for info in snapshots.objects.list(layout.manifests)
                    if layout.batch_of(info.key) is not None
                )
                times[row.name, row.deployed_at] = max(written, default=None)
    except RollforwardError as error:
        log.warning("could not list the snapshots", error=str(error))
    return times
