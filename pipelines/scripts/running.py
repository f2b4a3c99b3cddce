"""The `StreamingQuery` objects of a script's running queries, on Rollforward's engine or on Spark's own."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any

from pyspark import SparkContext
from pyspark.errors import StreamingQueryException
from pyspark.sql.streaming.listener import StreamingQueryProgress
from pyspark.sql.streaming.query import StreamingQuery

from pipelines.driver.batch_reports import BatchDone, summed
from pipelines.driver.chain import Chain
from pipelines.operators.base import TRIGGER
from pipelines.scripts.definition import QueryRecord
from pipelines.scripts.live import LiveQuery, Queries, timestamp
from pipelines.scripts.variables import Secrets
from pipelines.scripts.watermark_clock import USED
from pipelines.spark.background import run_in_background
from pipelines.spark.streams import stop_query
from statestore.errors import text_of
from statestore.log.batch_log import slot_label, slot_of

_POLL_S = 0.1
_REPORT_S = 1.0
# The progress report of a state operator has these too. Our stores do not measure them.
_UNMEASURED = ("numRowsRemoved", "allUpdatesTimeMs", "allRemovalsTimeMs")


class EngineQuery(LiveQuery):
    """The `StreamingQuery` of a query that Rollforward's engine runs. `on_batch` is called with each finished batch."""

    def __init__(
        self,
        queries: Queries,
        record: QueryRecord,
        name: str | None,
        identity: str,
        on_batch: Callable[[BatchDone], None],
    ) -> None:
        super().__init__(queries, record, name, identity)
        self.chain: Chain
        self._on_batch = on_batch
        self._last_batch_at = time.time()
        # The sum of the open trigger's finished batches.
        self._so_far: BatchDone | None = None

    def run(self, chain: Chain, close: Callable[[], None], secrets: Secrets, **mode: bool) -> None:
        """Start the query's stages in the background.

        They must report batches to `batch_done`, and `close` is called when they have ended.
        """
        self.chain = chain
        self.begin()
        chain.launch(**mode)

        def await_end() -> None:
            chain.join()
            close()
            error = chain.error
            self._terminate(error, "" if error is None else secrets.masked(text_of(error)))

        threading.Thread(target=await_end, daemon=True, name=f"end-{chain.name}").start()

    def batch_done(self, done: BatchDone) -> None:
        """Report a batch to the driver. The script gets one report per trigger, in Spark's form."""
        self.records += done.records
        self._on_batch(done)
        self._so_far = done if self._so_far is None else summed(self._so_far, done)
        if not self.chain.is_in_trigger:
            whole, self._so_far = self._so_far, None
            self._report_trigger(whole)

    def _report_trigger(self, done: BatchDone) -> None:
        planned = self.chain.stages[0].newest
        now, before = time.time(), self._last_batch_at
        self._last_batch_at = now
        rates = {
            "numInputRows": done.records,
            "inputRowsPerSecond": done.records / max(now - before, 0.001),
            "processedRowsPerSecond": done.records / max(done.seconds, 0.001),
        }
        took_ms, commit_ms = round(done.seconds * 1000), round(done.commit_seconds * 1000)
        marks = [driver.newest.marks.get(USED, 0) for driver in self.chain.stages if driver.newest is not None]
        self._progressed(
            {
                "timestamp": timestamp(now - done.seconds),
                "batchId": done.batch if planned is None else planned.marks.get(TRIGGER, done.batch),
                "batchDuration": took_ms,
                "durationMs": {
                    "addBatch": took_ms - commit_ms,
                    "commitOffsets": commit_ms,
                    "triggerExecution": took_ms,
                },
                "eventTime": {"watermark": timestamp(max(marks) / 1000)} if any(marks) else {},
                "stateOperators": list(self._state_progress(done, commit_ms)),
                "sources": [{**self._source_progress(done), **rates}],
                "sink": {"description": self.record.sink, "numOutputRows": done.changed_keys},
                **rates,
            }
        )

    def _source_progress(self, done: BatchDone) -> dict[str, Any]:
        planned, lags = self.chain.stages[0].newest, self.chain.last_lags
        offsets: dict[str, dict[str, dict[str, int]]] = {"startOffset": {}, "endOffset": {}, "latestOffset": {}}
        for r in () if planned is None else planned.ranges:
            start = done.offsets[slot_label(r.slot)][0]
            for name, offset in zip(offsets, (start, r.end, r.end + lags.get(r.slot, 0)), strict=True):
                offsets[name].setdefault(r.topic, {})[str(r.partition)] = offset
        return {"description": f"Kafka[{', '.join(self.record.topics)}]", **offsets}

    def _state_progress(self, done: BatchDone, commit_ms: int) -> Iterator[dict[str, Any]]:
        """The `stateOperators` entry of a Spark progress report, summed over all stores of the query."""
        if tasks := [driver.stage.tasks for driver in self.chain.stages if driver.stage.state_schema]:
            yield {
                "operatorName": "rollforward",
                "numRowsTotal": done.state_keys,
                "numRowsUpdated": done.changed_keys,
                "numRowsDroppedByWatermark": done.late_records,
                "memoryUsedBytes": done.state_bytes,
                "commitTimeMs": commit_ms,
                "numShufflePartitions": max(tasks),
                "numStateStoreInstances": sum(tasks),
                **dict.fromkeys(_UNMEASURED, 0),
            }

    def request_stop(self) -> None:
        self.chain.stop()

    def catch_up(self) -> None:
        if not self.chain.await_available():
            self._await_end()

    def stop(self) -> None:
        self.chain.stop()
        # A `foreachBatch` function may stop its own query, which ends only after that function has returned.
        if not self.chain.is_current_thread:
            self._await_end()

    @property
    def status(self) -> dict[str, Any]:
        if not self.isActive:
            return super().status
        is_busy = self.chain.stages[-1].done.batch < self.chain.stages[0].batch or self.chain.is_in_trigger
        working = "Processing new data" if is_busy else "Waiting for data to arrive"
        message = self.chain.waiting_for or (working if self.chain.is_open else "Initializing sources")
        return {"message": message, "isDataAvailable": is_busy, "isTriggerActive": is_busy}


class SparkQuery(LiveQuery):
    """A query that Spark has started. Spark calls the listeners itself."""

    def __init__(
        self, queries: Queries, record: QueryRecord, native: StreamingQuery, context: SparkContext, secrets: Secrets
    ) -> None:
        super().__init__(queries, record, native.name, "")
        self._native, self._jsq, self._secrets = native, native._jsq, secrets
        self._context, self._reported = context, -1

    def run(self, on_batch: Callable[[BatchDone], None], close: Callable[[], object]) -> None:
        """Monitor the query in the background. `on_batch` gets each finished batch, and `close` is called when it ends."""
        self._queries.add(self)
        run_in_background(f"query-{self.record.name}", lambda: self._follow(on_batch, close))

    def _follow(self, on_batch: Callable[[BatchDone], None], close: Callable[[], object]) -> None:
        try:
            try:
                while not self._native.awaitTermination(_REPORT_S):  # type: ignore[arg-type]
                    self._report(on_batch)
            finally:
                close()
                self._report(on_batch)
        except Exception as error:
            self._mark_terminated(error, self._secrets.masked(text_of(error)))
        else:
            self._mark_terminated(None, "")

    def _report(self, on_batch: Callable[[BatchDone], None]) -> None:
        for progress in self._finished_batches(after=self._reported):
            self._reported = progress["batchId"]
            done = _batch_done(self.record, progress)
            self.records += done.records
            on_batch(done)

    def _finished_batches(self, *, after: int) -> list[dict[str, Any]]:
        found = []
        recent = self._jsq.recentProgress()
        for position in reversed(range(len(recent))):
            progress = json.loads(recent[position].json())
            if progress["batchId"] <= after:
                break
            # An idle query reports too, under the id of its next batch.
            if "addBatch" in progress["durationMs"]:
                found.append(progress)
        return found[::-1]

    def request_stop(self) -> None:
        """Stop between batches.

        Spark's own stop interrupts the batch and repeats it later, which duplicates rows in some sinks.
        """

        def stop_between_batches() -> None:
            reported = self._reported
            while self.isActive and not self._finished_batches(after=reported):
                status = self._native.status
                if not status["isDataAvailable"] and not status["isTriggerActive"]:
                    break
                time.sleep(_POLL_S)
            stop_query(self._jsq, self._context)

        run_in_background(f"stop-{self.record.name}", stop_between_batches)

    def catch_up(self) -> None:
        """Wait until the query has caught up.

        Spark's `processAllAvailable` alone blocks for as long as records keep arriving.
        """
        asked, reported = time.time(), self._reported
        waiting = run_in_background(f"catch-up-{self.record.name}", self._native.processAllAvailable)
        while not waiting.done():
            time.sleep(_POLL_S)
            batches = self._finished_batches(after=reported)
            since = [each for each in batches if datetime.fromisoformat(each["timestamp"]).timestamp() > asked]
            # Wait for two such batches, because the second applies the watermark of the first.
            if sum(_batch_done(self.record, each).lag == 0 and _is_bounded(each) for each in since) > 1:
                return
        if waiting.exception() is not None:
            self._await_end()

    @property
    def id(self) -> str:
        return self._native.id

    @property
    def runId(self) -> str:
        return self._native.runId

    @property
    def status(self) -> dict[str, Any]:
        return self._native.status

    @property
    def recentProgress(self) -> list[StreamingQueryProgress]:
        return self._native.recentProgress

    @property
    def lastProgress(self) -> StreamingQueryProgress | None:
        return self._native.lastProgress

    def processAllAvailable(self) -> None:
        self._queries.on_wait()
        self._native.processAllAvailable()

    def stop(self) -> None:
        if self.isActive:
            stop_query(self._jsq, self._context)
            self._await_end()

    def explain(self, extended: bool = False) -> None:
        self._native.explain(extended)

    def exception(self) -> StreamingQueryException | None:
        return self.failure if isinstance(self.failure, StreamingQueryException) else super().exception()


def _is_bounded(progress: dict[str, Any]) -> bool:
    """Whether every source in this progress report is Kafka or fully read, so that zero lag means caught up."""
    return all(_is_kafka(source) or source["endOffset"] == source["latestOffset"] for source in progress["sources"])


def _is_kafka(source: dict[str, Any]) -> bool:
    return str(source["description"]).startswith("KafkaV2")


def _batch_done(record: QueryRecord, progress: dict[str, Any]) -> BatchDone:
    offsets, lag = {}, 0
    for source in filter(_is_kafka, progress["sources"]):
        starts, latest = source["startOffset"] or {}, source["latestOffset"] or {}
        for topic, ends in (source["endOffset"] or {}).items():
            for partition, end in ends.items():
                lag += max(0, latest.get(topic, {}).get(partition, end) - end)
                if topic in record.topics:
                    label = slot_label(slot_of(record.topics.index(topic), int(partition)))
                    offsets[label] = [starts.get(topic, {}).get(partition, end), end]
    operators, durations = progress["stateOperators"], progress["durationMs"]
    return BatchDone(
        query=record.name,
        batch=progress["batchId"],
        records=sum(source["numInputRows"] for source in progress["sources"]),
        dead_letters=0,
        late_records=sum(each["numRowsDroppedByWatermark"] for each in operators),
        changed_keys=max(0, progress["sink"].get("numOutputRows", 0)),
        seconds=durations.get("triggerExecution", 0) / 1000,
        commit_seconds=durations.get("commitOffsets", 0) / 1000,
        lag=lag,
        state_keys=sum(each["numRowsTotal"] for each in operators),
        state_bytes=sum(each["memoryUsedBytes"] for each in operators),
        offsets=offsets,
    )
