"""Runs a SQL query's `Job` as a `Runner`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pipelines.engine.attempt import ServedAttempts
from pipelines.engine.batch_input import Batch
from pipelines.engine.clock import Clock
from pipelines.engine.input import Input, Part, PartsInTurn
from pipelines.engine.job import StagedBatch
from pipelines.engine.jobs import job_of
from pipelines.engine.small import At
from pipelines.plan import Query

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class JobRunner:
    """The runner of a stage whose definition is a `Query`."""

    def __init__(self, query: Query) -> None:
        self._query, self._job = query, job_of(query)
        self.clock = Clock()
        self.is_local = self._job.small is not None

    def run(self, session: SparkSession, batch: Batch, attempts: ServedAttempts) -> StagedBatch:
        records = Input(session, self._parts(batch))
        refused = {(r.partition, r.offset): r.reason for r in batch.refused}
        if attempts.trial:
            self._job.try_out(records, attempts.exchange, refused)
        elif batch.parts:
            return self._job.run(records, attempts.exchange, refused)
        return StagedBatch(0, 0, ())

    def run_locally(
        self, batch: Batch, attempts: ServedAttempts, *, attempt: int, most_bytes: int, at: At
    ) -> StagedBatch:
        assert self._job.small is not None
        return self._job.small.run(self._parts(batch), attempts.exchange, attempt=attempt, most_bytes=most_bytes, at=at)

    def _parts(self, batch: Batch) -> tuple[Part, ...]:
        """A stateless task stages its rows from one Spark task, so partitions that share a task are one part."""
        parts: dict[int, list[Part]] = {}
        for each in batch.parts:
            owner = each.partition % self._query.tasks if self._query.stateless else each.partition
            parts.setdefault(owner, []).append(each.part)
        return tuple(some[0] if len(some) == 1 else PartsInTurn(tuple(some)) for some in parts.values())
