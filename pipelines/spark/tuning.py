"""Sizes a script's Spark to the cores that it has. Spark's and Delta's own defaults suit a large cluster.

A value that the user has set always stays, and the setting `spark_tuning` turns all of this off.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

from pyspark import SparkConf
from pyspark.sql import SparkSession

from pipelines.config.cores import fixed_cores
from pipelines.config.settings import Settings
from statestore.runtime.limits import Limits

SNAPSHOT_PARTITIONS = "spark.databricks.delta.snapshotPartitions"
_DELTA_DEFAULT = 50
# An idle query looks for input every 10 ms by default, which takes a quarter of a core.
_POLLING = {"spark.sql.streaming.pollingDelay": "100ms"}
# Spark copies `spark.sql.shuffle.partitions` here at a query's first start, and stores this one in the checkpoint. With
# it alone, joins with static tables and the statements of a `foreachBatch` function keep their partitions.
STATE_PARTITIONS = "spark.sql.streaming.internal.stateStore.partitions"
_USERS_PARTITIONS = (
    "spark.sql.shuffle.partitions",
    "spark.sql.adaptive.coalescePartitions.initialPartitionNum",
    STATE_PARTITIONS,
)
_OFFSET_LOG = "spark.sql.streaming.offsetLog.formatVersion"


def tuned_options(conf: SparkConf, settings: Settings) -> dict[str, str]:
    """The properties that a context with this configuration gets where it has none."""
    if not settings.spark_tuning:
        return {}
    cores = _cores(conf, settings)
    return _POLLING | ({SNAPSHOT_PARTITIONS: str(min(2 * cores, _DELTA_DEFAULT))} if cores else {})


def with_tuning(conf: SparkConf, settings: Settings) -> SparkConf:
    """Add `tuned_options` to a context's final configuration, and return it."""
    for name, value in tuned_options(conf, settings).items():
        conf.setIfMissing(name, value)
    return conf


def state_partitions(session: SparkSession, settings: Settings, tasks: int) -> int | None:
    """The number of state partitions for a new checkpoint of this session. None if Spark decides."""
    cores = _cores(session.sparkContext.getConf(), settings)
    is_chosen = any(session.conf.get(name, None) is not None for name in _USERS_PARTITIONS)
    if not cores or is_chosen or not _stores_partitions(session):
        return None
    return max(tasks, 2 * cores)


@contextmanager
def with_state_partitions(session: SparkSession, partitions: int | None) -> Iterator[None]:
    """The block in which to start a query, which copies the session. Its checkpoint must have no batch yet."""
    if partitions is None:
        yield
        return
    session.conf.set(STATE_PARTITIONS, partitions)
    try:
        yield
    finally:
        session.conf.unset(STATE_PARTITIONS)


def _stores_partitions(session: SparkSession) -> bool:
    """Whether a new checkpoint would store the number. Version 2 of the offset log leaves it to each run's session."""
    return not labels_sources(session)


def labels_sources(session: SparkSession) -> bool:
    """Whether a new checkpoint would get version 2 of the offset log."""
    # Spark 4.1 has only version 1, and no such property.
    return session.conf.isModifiable(_OFFSET_LOG) and str(session.conf.get(_OFFSET_LOG)).strip() != "1"


def _cores(conf: SparkConf, settings: Settings) -> int:
    return fixed_cores(dict(conf.getAll()), math.ceil(Limits().cores())) if settings.spark_tuning else 0
