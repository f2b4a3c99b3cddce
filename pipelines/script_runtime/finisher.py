"""The process in which an earlier version of a script finishes the batches that it began, and plans no others.

It is a driver without a heartbeat: its parent is the pipeline's driver.
"""

import threading
from collections.abc import Mapping
from contextlib import closing

from pyspark.sql import DataFrame
from pyspark.sql.streaming import DataStreamWriter

from pipelines.config.settings import Settings
from pipelines.host.child import Worker
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.script_runtime.driver import ScriptDriver
from pipelines.script_runtime.earlier_versions import NOT_REACHED
from pipelines.script_runtime.hosting import service_environment
from pipelines.script_runtime.queries.live import LiveQuery
from pipelines.tables.writer import Writer
from statestore.errors import text_of
from statestore.failpoints import reach
from statestore.runtime import logs
from statestore.runtime.clock import Deadline

_POLL_S = 0.1
# How long the script may take to start the next query that has a batch to finish.
_REACH_S = 600.0


class _IdleQuery(LiveQuery):
    """Stands in for a script's streaming query that should not run while other queries finish their batches."""

    def request_stop(self) -> None:
        self._terminate()


class Finisher(ScriptDriver):
    """Runs an earlier version of a PySpark script only to finish the batches that it left incomplete.

    `stages` says, by query, how many stages have to finish that batch. Unless `runs_others` is set, other queries read
    nothing, and the script is paused when it waits for a query.
    """

    def __init__(
        self,
        row: PipelineDefinition,
        settings: Settings,
        registry: Registry,
        stages: Mapping[str, int],
        *,
        runs_others: bool,
    ) -> None:
        super().__init__(row, settings, registry, until_end=False)
        self._left, self._runs_others = dict(stages), runs_others
        self._deadline = Deadline(_REACH_S)
        self._paused = threading.Event()
        self._batch_error: Exception | None = None
        self._launcher.reports_writes = False
        if not runs_others:
            self._queries.on_wait = self._pause

    def finish(self) -> str:
        """Run the earlier version of the PySpark script until the batches that it left incomplete are finished.

        Returns the error message, or an empty string on success.
        """
        failed: BaseException | None = None
        try:
            self._prepare()
            service_environment.keep_in_driver(self._settings)
            self._host.start()
            while not self._paused.wait(_POLL_S) and not self._host.has_ended and not self._deadline.has_passed:
                self._watchdog.require_jvm()
                self._servers.replace_dead()
                if (error := self._error(patient=True)) is not None:
                    raise error
            failed = self._batch_error
        except Exception as error:
            failed = error
        failed = self._end(failed or self._error())
        return self._secrets.masked(text_of(failed)) if failed is not None else NOT_REACHED if self._left else ""

    def _start_query(self, frame: DataFrame, writer: Writer, native: DataStreamWriter) -> LiveQuery:
        planned = self._launcher.plan(frame, writer)
        name = planned.record.name
        if name in self._left:
            self._deadline = Deadline(float("inf"))
            try:
                self._launcher.finish_batch(frame.sparkSession, planned, self._left[name])
            except Exception as error:
                self._batch_error = error
                self._pause()
            del self._left[name]
            reach("earlier.finished")
            self._deadline = Deadline(_REACH_S)
            if not self._left:
                self._pause()
        elif self._runs_others and not planned.is_new:
            return self._launcher.run(frame, planned, native)
        query = _IdleQuery(self._queries, planned.record, writer.query_name, name)
        query.begin()
        return query

    def _pause(self) -> None:
        """Block the script's thread forever, so that not even its `finally` blocks run."""
        self._paused.set()
        threading.Event().wait()


class FinishWorker(Worker):
    """The child process. Its result is that of `Finisher.finish`."""

    def __init__(
        self, row: PipelineDefinition, settings: Settings, stages: Mapping[str, int], runs_others: bool
    ) -> None:
        logs.json_to_stderr()
        self._row, self._settings, self._stages, self._runs_others = row, settings, stages, runs_others

    def run(self) -> str:
        with closing(Registry(self._settings.metastore)) as registry:
            return Finisher(self._row, self._settings, registry, self._stages, runs_others=self._runs_others).finish()
