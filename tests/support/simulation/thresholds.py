"""Draws a history's settings and the product's built-in limits, so that a few records take the paths of millions."""

from functools import cache, partial

from ops.drivers import driver_status, supervision
from pipelines.admin import generation, rescale
from pipelines.config import settings as settings_module
from pipelines.config.settings import Settings
from pipelines.driver import batch_log, query, shrink_batch, tasks
from pipelines.driver.servers import embedded
from statestore.config import RocksConfig
from statestore.kafka import blocks, reader
from statestore.recovery import executor, facts, full_replay, planner, rates
from statestore.rocks import level0
from statestore.server import (
    commit_records,
    commit_time,
    file_cache,
    key_filter,
    snapshotter,
    state_load,
    task,
    task_store,
)
from statestore.snapshots import collect
from statestore.transactions import auto


def _slow_replay(_folder):
    return rates.Rates(replay_records_per_s=2, rebuild_records_per_s=2)


# Each has the product's value in a third of the histories, and else one of these.
_LIMITS = {
    (blocks, "BLOCK_RECORDS"): [3, 20],
    (blocks, "SHORT_BYTES"): [1, 200],
    (blocks, "_TOGETHER_BYTES"): [100],
    (reader, "TAIL_OFFSETS"): [4, 16],
    (batch_log, "SUMMARY_OFFSETS"): [1, 8],
    (reader, "_REPLAY_CHUNK"): [3, 20],
    (facts, "load_rates"): [_slow_replay],
    (planner, "_SHORT_REPLAY_S"): [0, 20],
    (full_replay, "LOAD_RECORDS_MIN"): [1, 20],
    (executor, "LOAD_TAIL_MIN"): [1, 20],
    (task_store, "EXPIRED_PER_BATCH"): [1],
    (key_filter, "ABSENT_MIN"): [2, 100],
    (key_filter, "_GROWN_WORDS_MIN"): [1],
    (file_cache, "INDEX_BYTES_MAX"): [64, 256],
    (file_cache, "_POSITION_MAX"): [2_000],
    (level0, "_LARGE_STORE_BYTES"): [0],
    (file_cache, "_FILES"): [1, 2],
    (snapshotter, "_RETRY_DELAY_S"): [1],
    (settings_module, "RocksConfig"): [
        partial(RocksConfig, write_buffer_bytes=200),
        partial(RocksConfig, entry_cache_bytes=0),
        partial(RocksConfig, entry_cache_bytes=1),
        partial(RocksConfig, entry_cache_bytes=300),
    ],
    (commit_records, "_SAFE_RECORD_BYTES"): [1],
    (auto, "_CHUNK"): [2],
    (collect, "_DELETE_BATCH_KEYS"): [2],
    (query, "_UPKEEP_S"): [1, 4],
    (embedded, "LIGHT_OFFSETS"): [2, 5],
    (embedded, "_CHANGELOG_OFFSETS_MAX"): [10],
    (tasks, "_JOINT_OFFSETS"): [3, 10_000],
    (task, "_PRODUCER_IDLE_S"): [0, 1],
    (rescale, "_ENTRIES_PER_READ"): [2, 5],
    (rescale, "_PAGE_BYTES"): [100],
    (generation, "StateLoad"): [partial(state_load.StateLoad, transaction_bytes=200)],
}
_PRODUCT = {place: getattr(*place) for place in _LIMITS}
# These are always scaled to the size and length of a history.
_SCALED = {
    # A history must not depend on how full the real disk is.
    (file_cache, "_DISK_RESERVE_SHARE"): [0, 0, 0, 1],
    (commit_time, "_RECORDS_PER_S"): [4, 10, 100, 100],
    (tasks, "_JOINT_LOAD"): [0.1, 1, 1],
    (shrink_batch, "_STATES_THAT_FIT"): [2],
    (shrink_batch, "_SHRINK_FACTOR"): [2, 3],
    (supervision, "BACKOFF_FIRST_S"): [0.1],
    (supervision, "BACKOFF_MAX_S"): [2],
    (supervision, "STOP_GRACE_S"): [5],
    (driver_status, "HEARTBEAT_STALE_S"): [2, 15],
}
_SETTINGS = {
    "tasks": [1, 2, 2, 2, 3],
    "store_servers": [1, 2],
    "small_batch_records": [0, 0, 4, 1000, 1000],
    "max_records_per_batch": [4, 6, 1000],
    "batch_attempts": [2, 5, 5],
    "poisoned_records_max": [1, 100],
    "uncommitted_bytes_max": [400, 2**27, 2**27, 2**27],
    "store_cache_disk_bytes": [600, 2**30],
    "snapshot_interval_s": [0.5, 2, 3600],
    "snapshot_on_stop": [False, True],
    "snapshot_keep": [1, 2],
    "snapshot_retention_s": [0, 3],
    "snapshot_minimum_age_s": [2],
    "snapshot_pin_life_s": [1],
    "batch_interval_s": [0.7],
    "request_timeout_s": [4.0],
    "answer_timeout_s": [8.0],
}


@cache
def _defaults():
    return Settings.model_construct(bootstrap_servers="simulated:1", sinks={"lake": "parquet+s3://simulated/lake"})


def draw(random):
    """Set the limits, and return the settings."""
    for place, values in _LIMITS.items():
        setattr(*place, _PRODUCT[place] if random.random() < 1 / 3 else random.choice(values))
    for place, values in _SCALED.items():
        assert hasattr(*place), place
        setattr(*place, random.choice(values))
    return _defaults().model_copy(update={name: random.choice(values) for name, values in _SETTINGS.items()})


def underestimate_commits(settings):
    """Have the first large batch fail under a quota, so that the driver must learn from that."""
    commit_time._RECORDS_PER_S = 100
    return settings.model_copy(
        update={"max_records_per_batch": 1000, "batch_attempts": 5, "tasks": min(2, settings.tasks)}
    )


def prefer_snapshots(settings):
    """Have stores take snapshots often, and recover from them."""
    facts.load_rates = _slow_replay
    return settings.model_copy(update={"snapshot_interval_s": 0.5})
