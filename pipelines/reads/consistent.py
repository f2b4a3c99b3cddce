"""Reads all tasks of a store as of the same batch, without pausing the driver.

A query's tasks commit a batch one by one, so a reader could see one task after batch n and another before it. Each task
is consistent by itself, but their sum is not: money moved between accounts in two tasks could be missing. So the read
works like a seqlock over the batches topic. It is valid if the newest planned batch was done before the read, and is
still the newest planned one afterwards. Otherwise it is retried.

A view has all records of a batch or none. Batches end at each partition's last stable offset, so records that a
producer writes to one partition in one transaction are in the same batch, unless a batch limit
(`max_records_per_batch`, `target_batch_s`) splits them.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedQuery
from pipelines.metastore.registry import Registry
from pipelines.reads.store_reader import Row, StoreReader
from statestore.errors import Unavailable
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog

_PAUSE_S = 0.02


@dataclass(frozen=True)
class View:
    """All entries of a store after `batch` and before the next one. Batch -1 is the empty store before the first.

    `ends` maps each source partition to the offset after the last record processed.
    """

    batch: int
    rows: tuple[Row, ...]
    ends: dict[int, int]


class ConsistentReader:
    """Reads one query's store as of one batch."""

    def __init__(self, deployed: DeployedQuery, settings: Settings, registry: Registry) -> None:
        self._query, self._tasks = deployed.query.name, deployed.query.tasks
        self._reader = StoreReader(deployed, settings, registry)
        self._log = BatchesLog(Reader(settings.kafka_config()), deployed.batches_topic, tasks=deployed.query.tasks)

    def _idle_batch(self) -> tuple[int, dict[int, int]] | None:
        """The newest planned batch and its end offsets if it is done, or None while it is in progress."""
        log = self._log.driver_log()
        if log.planned is None:
            return -1, {}
        ends = {r.partition: r.end for r in log.planned.ranges}
        return (log.planned.batch, ends) if log.planned.batch <= log.done else None

    def _committed(self) -> list[int]:
        """Each task's last committed batch. A fenced server keeps answering from an older one until it notices."""
        positions = (self._log.position(task) for task in range(self._tasks))
        return [-1 if position is None else position.batch for position in positions]

    def read(self, *, timeout_s: float) -> View:
        """Read the entries of all tasks of a store as of the same finished batch, retrying if a batch runs meanwhile.

        Raises `Unavailable` on timeout, or if a store server is down.
        """
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            before = self._idle_batch()
            if before is not None:
                rows = tuple(self._reader.scan_committed(self._committed()))
                if self._idle_batch() == before:
                    batch, ends = before
                    return View(batch, rows, ends)
            time.sleep(_PAUSE_S)
        raise Unavailable(
            "could not get a consistent view between two batches",
            query=self._query,
            seconds=timeout_s,
            hint="retry, or increase batch_interval_s",
        )
