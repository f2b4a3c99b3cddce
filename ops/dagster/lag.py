"""The lag of pipelines, measured against the source topics so that it also grows while a pipeline is not running."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache

from ops.dagster.deployed import Deployed
from pipelines.metastore.embedded import for_a_look
from pipelines.registry import BatchRow, Registry
from pipelines.settings import Settings
from statestore.errors import RollforwardError

# By pipeline and query.
Batches = Mapping[tuple[str, str], BatchRow]


def newest_batches(registry: Registry, pipelines: Sequence[Deployed]) -> Batches:
    """The newest batch of each query, leaving out those of earlier pipelines of the same name."""
    deployed_at = {pipeline.name: pipeline.deployed_at for pipeline in pipelines}
    rows = (row for row in registry.newest_batches() if row.pipeline in deployed_at)
    return {(row.pipeline, row.query): row for row in rows if row.finished_at >= deployed_at[row.pipeline]}


def measure_lags(settings: Settings, pipelines: Sequence[Deployed], batches: Batches) -> dict[str, int]:
    """Source offsets that each pipeline has not processed, summed over its queries. Empty if Kafka does not answer."""
    if not settings.bootstrap_servers or not pipelines:
        return {}
    try:
        return _measure(for_a_look(settings), pipelines, batches)
    except RollforwardError:
        return {}


def _measure(settings: Settings, pipelines: Sequence[Deployed], batches: Batches) -> dict[str, int]:
    # Loading the definitions must not load Kafka's library.
    from statestore.kafka.admin import Admin

    admin = Admin(settings.kafka_config())
    results = [(pipeline.name, result) for pipeline in pipelines for result in pipeline.outline.results]
    topics = admin.describe(sorted({source.topic for _, result in results for source in result.sources}))

    @cache
    def ends(topic: str) -> dict[int, int]:
        return admin.stable_ends(topic, partitions=topics[topic].partitions)

    @cache
    def begins(topic: str) -> dict[int, int]:
        return admin.begins(topic, partitions=topics[topic].partitions)

    lags = dict.fromkeys((pipeline.name for pipeline in pipelines), 0)
    for name, result in results:
        batch = batches.get((name, result.name))
        if batch is not None and len(result.sources) > 1:
            # A batch's offsets do not name their topic, so only the driver's own figure is known.
            lags[name] += batch.lag
            continue
        for topic in (source.topic for source in result.sources if source.topic in topics):
            done = begins(topic) if batch is None else {int(n): span[1] for n, span in batch.offsets.items()}
            lags[name] += sum(max(0, end - done.get(partition, 0)) for partition, end in ends(topic).items())
    return lags
