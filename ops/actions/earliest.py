"""Finds the earliest time in a pipeline's data, from samples of its source topics and its stores.

The source shows history that no store has yet, such as records before a `reset`. The stores show times that come from
a column, which Kafka's timestamps say nothing about.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import structlog

from pipelines.config.settings import Settings
from pipelines.metastore.data_starts import record_start
from pipelines.metastore.deploy import DeployedQuery, sql_queries
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.periods import DAY_MS, require_time_group, time_group
from statestore.errors import RollforwardError
from statestore.kafka.admin import Admin, Topic
from statestore.kafka.reader import Reader
from statestore.store import Isolation

log = structlog.get_logger()
RECORDS_SAMPLED = 1_000
KEYS_SAMPLED = 20_000


def check_start(row: PipelineDefinition, settings: Settings, registry: Registry) -> None:
    """Sample a pipeline's source topics and stores, and save the earliest record time in the metastore.

    A sample that cannot be read is logged and left out.
    """
    now, settings = time.time(), with_short_timeout(settings)
    queries = [deployed for deployed in sql_queries(row) if time_group(deployed.query) is not None]
    if not queries:
        return
    samples = [_source_times(topic, settings) for topic in {deployed.query.source.topic for deployed in queries}]
    if registry.newest_batches(row.name):
        samples += [_key_times(deployed, settings, registry) for deployed in queries]
    times: list[int] = []
    for sample in samples:
        try:
            # Producers write 0 or -1 for a missing time.
            times.extend(time_ms for time_ms in sample if time_ms >= DAY_MS)
        except (RollforwardError, OSError) as error:
            log.warning("cannot sample where the data begins", pipeline=row.name, error=str(error))
    record_start(registry.engine, row.name, deployed_at=row.deployed_at, first_ms=min(times, default=None), now=now)


def _source_times(name: str, settings: Settings) -> Iterator[int]:
    """Timestamps of the first records of each partition, in Kafka and in the archive."""
    admin, reader = Admin(settings.kafka_config()), Reader(settings.kafka_config())
    topic = admin.describe([name]).get(name)
    if topic is None:
        return
    begins, ends = admin.begins(name, partitions=topic.partitions), admin.stable_ends(name, partitions=topic.partitions)
    with reader.reusing_consumers():
        for partition, begin in begins.items():
            end = min(ends[partition], begin + RECORDS_SAMPLED)
            for chunk in reader.read(name, partition, start=begin, end=end) if begin < end else ():
                yield from (record.timestamp_ms for record in chunk)
    yield from _archived_times(topic, [partition for partition, begin in begins.items() if begin > 0], settings)


def _archived_times(topic: Topic, partitions: list[int], settings: Settings) -> Iterator[int]:
    config = settings.archive_config()
    if config is None or not partitions:
        return
    from pipelines.sources.archive import open_archive, read_piece
    from statestore.objects.open import open_objects

    # An archive file is large, and the partitions of a topic begin at about the same time.
    for piece in open_archive(config, topic).pieces(partitions[0])[:1]:
        with closing(open_objects(config)) as objects:
            yield from filter(None, read_piece(objects, piece).column("timestamp_ms")[:RECORDS_SAMPLED].to_pylist())


def _key_times(deployed: DeployedQuery, settings: Settings, registry: Registry) -> Iterator[int]:
    """Yield the window or time-bucket timestamps of the first keys in each task's store.

    Keys sort by time, or by group and then time, so these include early times.
    """
    # Imports RocksDB and Spark, which a deploy does not need.
    from pipelines.reads.store_reader import StoreReader

    group, store = require_time_group(deployed.query), StoreReader(deployed, settings, registry)
    for task in range(deployed.query.tasks):
        for row in islice(store.scan_task(task, Isolation.READ_COMMITTED), KEYS_SAMPLED // deployed.query.tasks + 1):
            if (time_ms := group.of_key(row.key)) is not None:
                yield time_ms
