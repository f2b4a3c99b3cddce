"""Finds the queries of a running driver that have input waiting, but finish no batch."""

from __future__ import annotations

import time

from ops.observability.lag import PipelineLag
from pipelines.config.settings import Settings
from pipelines.metastore.registry import DriverRow, PipelineDefinition, Registry

# A query has stalled if input has waited for this much longer than its trigger interval, without a batch.
STALL_S = 60.0


def stalled_queries(
    settings: Settings, registry: Registry, row: PipelineDefinition, driver: DriverRow, lag: PipelineLag
) -> tuple[str, ...]:
    """The names of the stalled queries. The time before the driver's start does not count.

    A query on Spark is never among them, because its trigger interval is not stored. Its driver reports a long batch.
    """
    waiting = {query.query: query.seconds for query in lag.queries if query.seconds and query.seconds > STALL_S}
    if not waiting:
        return ()
    # Loading Dagster's definitions must not load Kafka's library.
    from pipelines.metastore.deploy import deployed_stages

    intervals: dict[str, float] = {}
    for stage in (each.stage for each in deployed_stages(row)):
        # A query's first stage starts its triggers.
        intervals.setdefault(stage.query, max(stage.interval_s or 0.0, settings.batch_interval_s or 0.0))
    finished_at = {batch.query: batch.finished_at for batch in registry.newest_batches(row.name)}
    stalled = []
    for query, interval_s in intervals.items():
        silent_s = time.time() - max(driver.started_at, finished_at.get(query, 0.0))
        if min(silent_s, waiting.get(query, 0.0)) > interval_s + STALL_S:
            stalled.append(query)
    return tuple(stalled)
