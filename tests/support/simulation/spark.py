"""A model of a Spark job. It runs the real program in threads of the driver, and fails as Spark's tasks do."""

import itertools
import traceback
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from pyspark.errors import PySparkException

from pipelines.driver.batch_runner import BatchRunner
from pipelines.engine import runners
from pipelines.engine.job import StagedBatch
from pipelines.engine.local import LocalExecutor
from pipelines.engine.user_errors import PYTHON_WORKER
from pipelines.operators import blame
from pipelines.spark.background import run_in_background
from tests.support.simulation.faults import FAILED_JOB, OUTAGE, RETRIED_TASK
from tests.support.simulation.scheduler import SCHEDULER


class JobFailed(PySparkException):
    """What the driver gets when a Python worker has raised."""

    def __init__(self, text):
        super().__init__(text)
        kind = SimpleNamespace(getName=lambda: PYTHON_WORKER)
        self._origin = SimpleNamespace(getClass=lambda: kind, getMessage=lambda: text, getCause=lambda: None)


class Spark:
    """One driver's Spark. A job that reads more than `records_max` source records crashes the driver."""

    def __init__(self, faults, records_max):
        self._faults, self._records_max = faults, records_max
        self._attempts = itertools.count()
        self._cancelled = Future()

    def cancel(self):
        """End the jobs. Their workers go on for a while, as in Spark."""
        cancelled, self._cancelled = self._cancelled, Future()
        cancelled.set_result(None)

    def run(self, executor, batch, attempts):
        if batch.topics == ("in",) and sum(part.size for part in batch.parts) > self._records_max:
            self._faults.count("out of memory")
            SCHEDULER.process.kill()
        if self._faults.strikes(OUTAGE):
            raise JobFailed(f"ConnectionError: {blame.OUTAGE}a service is down")
        job = run_in_background("job", partial(self._with_retry, executor, batch, attempts))
        wait([job, self._cancelled], return_when=FIRST_COMPLETED)
        if not job.done():
            raise JobFailed("the job was cancelled")
        if (error := job.exception()) is not None:
            # The last line of a worker's traceback, in which the driver looks for the qualified name of a class.
            raise JobFailed("".join(traceback.format_exception_only(error)).strip()) from error
        return job.result()

    def _with_retry(self, executor, batch, attempts):
        is_lost = self._faults.strikes(FAILED_JOB)
        if is_lost or self._faults.strikes(RETRIED_TASK):
            # A worker cannot tell a failure upstream from the end of its input, and may outlive its successor.
            cut = replace(batch, parts=batch.parts[SCHEDULER.random.randrange(2) :])
            straggler = run_in_background("straggler", partial(self._attempt, executor, cut, attempts))
            wait([straggler], SCHEDULER.random.choice([0.001, 0.01, 1]))
        if is_lost:
            raise RuntimeError("an executor was lost")
        return self._attempt(executor, batch, attempts)

    def _attempt(self, executor, batch, attempts):
        totals = runners._ReadTotals()
        tasks = executor.tasks(batch, attempts, next(self._attempts), totals.add)
        running = [run_in_background("task", task) for task in tasks.values()]
        results = tuple(result for task in running for result in task.result())
        return StagedBatch(totals.records, totals.bad, results, totals.values, totals.value_bytes)


class _Job(LocalExecutor):
    def run(self, spark, batch, attempts):
        return spark.run(self, batch, attempts)


def install():
    runners.SparkJob = _Job
    BatchRunner._own_session = lambda *_, **__: nullcontext(SCHEDULER.process.program.spark)
    BatchRunner.cancel = lambda _: SCHEDULER.process.program.spark.cancel()
