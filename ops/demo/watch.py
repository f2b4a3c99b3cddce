"""Observes a running pipeline for the demo: its open batch, its memory use, and whether it has read all input."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

import psutil

from ops.drivers import control
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedQuery
from pipelines.metastore.registry import DriverRow, Registry
from pipelines.operators.base import DUE_MS, PENDING
from pipelines.operators.flow.task import NEWEST, NOW
from pipelines.scripts.watermark_clock import USED, WATERMARK
from statestore.errors import Unavailable
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog

T = TypeVar("T")
_POLL_S = 0.02
_SAMPLE_S = 1.0


def wait_for(what: str, look: Callable[[], T | None], *, timeout_s: float, poll_s: float = 0.2) -> T:
    """Poll `look` until its result is truthy, and return that. Raises `Unavailable` after the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        found = look()
        if found:
            return found
        time.sleep(poll_s)
    raise Unavailable(f"timed out waiting for {what}", seconds=timeout_s)


class Watch:
    """Observes one pipeline on this machine. `queries` are its stages."""

    def __init__(self, pipeline: str, queries: list[DeployedQuery], settings: Settings, registry: Registry) -> None:
        self.pipeline = pipeline
        self.queries = queries
        self.settings = settings
        self.registry = registry
        config = settings.kafka_config()
        self._admin = Admin(config)
        self._reader = Reader(config)
        self._logs = {q.stage.name: BatchesLog(self._reader, q.batches_topic, tasks=q.stage.tasks) for q in queries}

    def running(self, *, newer_than: int | None = None) -> DriverRow | None:
        """The driver if it is running and its pid is not `newer_than`, otherwise None.

        Raises `Unavailable` if it has failed.
        """
        driver = self.registry.driver(self.pipeline)
        if driver is None or driver.pid == newer_than:
            return None
        if driver.state == "failed":
            log = control.driver_log(self.settings, self.pipeline)
            raise Unavailable("driver failed", error=driver.error, log=log)
        return driver if driver.state == "running" and control.is_alive(driver) else None

    def done(self) -> dict[str, int]:
        """The newest finished batch of each query, according to the registry."""
        return {batch.query: batch.batch for batch in self.registry.newest_batches(self.pipeline)}

    def counted(self) -> int:
        """The number of records that the slowest query has processed, according to the registry."""
        records = {query.stage.query: 0 for query in self.queries}
        for batch in self.registry.batches(pipeline=self.pipeline, limit=100_000):
            records[batch.query] += batch.records
        return min(records.values())

    def in_batch(self, query: str) -> int | None:
        """The batch that the query has planned but not finished, according to its batch log."""
        log = self._logs[query].driver_log()
        planned = -1 if log.planned is None else log.planned.batch
        return planned if planned > log.done else None

    def await_batch_begin(self, query: str, *, timeout_s: float = 120.0) -> int:
        """Wait until the query has just planned a batch, and return its number."""
        wait_for("the end of a batch", lambda: self.in_batch(query) is None, timeout_s=timeout_s, poll_s=_POLL_S)
        begun = wait_for("a new batch", lambda: str(self.in_batch(query) or ""), timeout_s=timeout_s, poll_s=_POLL_S)
        return int(begun)

    def has_read_all(self) -> bool:
        """Whether all stages have processed all input and need no further batch, according to their batch logs."""
        newest: dict[str, int] = {}
        for stage in (deployed.stage for deployed in self.queries):
            log = self._logs[stage.name].driver_log()
            if log.planned is None or log.done != newest.setdefault(stage.query, log.planned.batch):
                return False
            progress = log.finished.progress
            if progress.get(WATERMARK, 0) > progress.get(USED, 0) or progress.keys() & {DUE_MS, PENDING}:
                return False
            if progress.get(NEWEST, -1) > progress.get(NOW, -1):
                return False
            for number, source in enumerate(() if stage.upstream else stage.inputs):
                read = {r.partition: r.end for r in log.planned.ranges if r.input == number}
                if read != self._admin.ends(source.topic, partitions=len(read)):
                    return False
        return True

    def batches(self) -> dict[str, int]:
        """The number of batches that each stage has finished, according to its batch log."""
        return {name: log.driver_log().done + 1 for name, log in self._logs.items()}


@dataclass(frozen=True)
class Memory:
    """Resident bytes: the driver's Python, its JVM, the store servers, and Spark's Python workers."""

    driver: int = 0
    jvm: int = 0
    servers: int = 0
    workers: int = 0

    @property
    def total(self) -> int:
        """The sum over all processes. Pages shared by forked workers are counted once per worker."""
        return self.driver + self.jvm + self.servers + self.workers


class MemoryWatch(threading.Thread):
    """Samples a pipeline's memory once a second, and keeps the `peak`."""

    def __init__(self, watch: Watch) -> None:
        super().__init__(name="memory", daemon=True)
        self.peak = Memory()
        self._watch = watch
        self._ended = threading.Event()

    def stop(self) -> Memory:
        """Stop sampling, and return the peak."""
        self._ended.set()
        self.join()
        return self.peak

    def run(self) -> None:
        """Sample until `stop` is called."""
        while not self._ended.wait(_SAMPLE_S):
            driver = self._watch.registry.driver(self._watch.pipeline)
            if driver is not None and control.is_alive(driver):
                self.peak = max(self.peak, memory_of(driver), key=lambda memory: memory.total)


def memory_of(driver: DriverRow) -> Memory:
    """The current memory of a driver and all its descendant processes."""
    servers = {server["pid"] for server in driver.servers}
    found = {"driver": 0, "jvm": 0, "servers": 0, "workers": 0}
    try:
        root = psutil.Process(driver.pid)
        family = [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return Memory()
    for process in family:
        try:
            if process.pid == driver.pid:
                kind = "driver"
            elif process.pid in servers:
                kind = "servers"
            else:
                kind = "jvm" if process.name() == "java" else "workers"
            found[kind] += process.memory_info().rss
        except psutil.NoSuchProcess:
            continue
    return Memory(**found)
