"""The lag of pipelines, measured against the source topics so that it also grows while a pipeline is not running."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING

from ops.dagster.deployed import Deployed
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import BatchRow, Registry
from statestore.errors import Unavailable

if TYPE_CHECKING:
    from statestore.kafka.admin import Admin

# The time limit for all topics together. They are queried concurrently, so an unresponsive one delays no other.
MEASURE_S_MAX = 4.0
_TOPICS_AT_ONCE = 16
# The first offset and the stable end offset of each partition.
_Bounds = dict[int, tuple[int, int]]
# By pipeline and query.
Batches = Mapping[tuple[str, str], BatchRow]


def newest_batches(registry: Registry, pipelines: Sequence[Deployed]) -> Batches:
    """The newest batch of each query, leaving out those of earlier pipelines of the same name."""
    deployed_at = {pipeline.name: pipeline.deployed_at for pipeline in pipelines}
    rows = (row for row in registry.newest_batches() if row.pipeline in deployed_at)
    return {(row.pipeline, row.query): row for row in rows if row.finished_at >= deployed_at[row.pipeline]}


def measure_lags(settings: Settings, pipelines: Sequence[Deployed], batches: Batches) -> dict[str, int | str]:
    """For each pipeline, the source offsets that it has not processed, summed over its queries, or why that is unknown."""
    if not settings.bootstrap_servers or not pipelines:
        return {pipeline.name: "no Kafka is configured" for pipeline in pipelines}
    # Loading the definitions must not load Kafka's library.
    from statestore.kafka.admin import Admin

    admin = Admin(with_short_timeout(settings).kafka_config())
    topics = {s.topic for pipeline in pipelines for result in pipeline.outline.results for s in result.sources}
    workers = ThreadPoolExecutor(_TOPICS_AT_ONCE, thread_name_prefix="lag")
    bounds = {topic: workers.submit(_bounds, admin, topic) for topic in topics}
    answered, _ = wait(bounds.values(), timeout=MEASURE_S_MAX)
    workers.shutdown(wait=False, cancel_futures=True)
    in_time = {topic: future for topic, future in bounds.items() if future in answered}
    lags: dict[str, int | str] = {}
    for pipeline in pipelines:
        try:
            lags[pipeline.name] = _lag(pipeline, batches, in_time)
        except Exception as error:
            lags[pipeline.name] = str(error)
    return lags


def _bounds(admin: Admin, topic: str) -> _Bounds:
    found = admin.describe([topic]).get(topic)
    if found is None:
        raise Unavailable("the source topic does not exist", topic=topic)
    begins = admin.begins(topic, partitions=found.partitions)
    return {n: (begins[n], end) for n, end in admin.stable_ends(topic, partitions=found.partitions).items()}


def _lag(pipeline: Deployed, batches: Batches, bounds: Mapping[str, Future[_Bounds]]) -> int:
    lag = 0
    for result in pipeline.outline.results:
        batch = batches.get((pipeline.name, result.name))
        if batch is not None and len(result.sources) > 1:
            # A batch's offsets do not name their topic, so use the lag that the driver reported.
            lag += batch.lag
            continue
        done = {} if batch is None else {int(partition): span[1] for partition, span in batch.offsets.items()}
        for source in result.sources:
            if source.topic not in bounds:
                raise Unavailable("Kafka did not report the offsets in time", topic=source.topic)
            lag += sum(max(0, end - done.get(n, begin)) for n, (begin, end) in bounds[source.topic].result().items())
    return lag
