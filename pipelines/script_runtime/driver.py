"""The driver of a pipeline that is a PySpark script.

The script runs in a thread of its own and starts its queries. The driver supervises: it fails if the script or a query
does, so that it is recovered, and it finishes when the script has ended and no query is left.
"""

import fcntl
import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import structlog
from pyspark import SparkContext
from pyspark.sql import DataFrame
from pyspark.sql.streaming import DataStreamWriter

from pipelines.config.settings import Settings
from pipelines.driver.pipeline import PipelineDriver
from pipelines.driver.progress import Activity
from pipelines.host.error_record import ErrorRecord
from pipelines.host.processes import own_agent
from pipelines.metastore.checkpoint_uses import Cause
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.embedded import set_desired_state
from pipelines.metastore.pipeline_body import revision_of
from pipelines.metastore.progress import FINAL_POINTS, Trouble
from pipelines.metastore.projection import AuthenticatedSnapshot
from pipelines.metastore.registry import FINISHED, STOPPED, PipelineDefinition, Registry
from pipelines.metastore.validate import find_body
from pipelines.script_runtime.earlier_versions import EarlierVersions
from pipelines.script_runtime.hosting import program, service_environment
from pipelines.script_runtime.hosting.context import ScriptContext
from pipelines.script_runtime.hosting.failures import query_failure
from pipelines.script_runtime.hosting.host import Host
from pipelines.script_runtime.hosting.intercept import intercept_process, intercept_queries
from pipelines.script_runtime.hosting.stop_handler import StopHandler
from pipelines.script_runtime.queries.launcher import Launcher
from pipelines.script_runtime.queries.live import LiveQuery, Queries
from pipelines.script_runtime.queries.locations import check_batch_writes
from pipelines.script_runtime.queries.old_rows import discard_old_rows
from pipelines.script_runtime.queries.redirects import redirect_writes
from pipelines.script_runtime.queries.restarted import RestartedQueries
from pipelines.scripts.deployment import stored_code, variables
from pipelines.scripts.deployment.definition import SPARK, Packages, Script, ScriptFailed
from pipelines.scripts.deployment.lake_packages import is_lake_package
from pipelines.scripts.deployment.shared_variables import deployed_variables
from pipelines.scripts.deployment.spark_change import require_lake_package
from pipelines.scripts.deployment.time_zone import local_zone, use_zone
from pipelines.spark import jvm
from pipelines.spark.background import run_in_background, warm_up_in_background
from pipelines.tables.writer import Writer
from statestore.errors import Fenced, InvalidConfig, RollforwardError
from statestore.failpoints import reach
from statestore.runtime import logs
from statestore.runtime.clock import Deadline

log = structlog.get_logger()
_POLL_S = 0.1
# How long the script may take to restart a failed query, and to clean up after an interrupt.
_GRACE_S = 5.0
# A script that starts no query for this long is considered to be waiting.
_QUIET_S = 10.0
# For how long after its last start a script is still expected to start a query that it is known to have.
_MISSING_S = 300.0
_TAKEOVER_S = 90.0


class ScriptDriver(PipelineDriver):
    """Runs a script and its queries in this process."""

    def __init__(
        self, pipeline: PipelineDefinition, settings: Settings, registry: Registry, *, until_end: bool
    ) -> None:
        super().__init__(pipeline, settings, registry, until_end=until_end)
        assert pipeline.script is not None
        self._script = Script.from_json(pipeline.script)
        if own_agent() and any(query.engine == SPARK for query in self._script.queries):
            # The lease of such a driver would expire while a store waits for the disk.
            self._servers.may_embed = False
        self._queries = Queries()
        self._restarted = RestartedQueries(self._secrets, self._heartbeat.query_failed)
        logs.mask_with(self._secrets.masked_error)
        self._folder = variables.script_folder(settings.home, self.name)
        self._host = Host(self._run_script, self._queries, self._secrets)
        self._handler = StopHandler()
        services = self._services(settings, self._secrets.masked)
        self._launcher = Launcher(
            *(pipeline, self._script, registry, services, self._queries, self._secrets, self._drivers, self._done),
            ignores_intervals=until_end,
        )
        self._queries.on_wait = self._launcher.waits
        self._launcher.backfills.is_requested = self._heartbeat.is_requested
        self._is_replaced = self._has_finished = self._was_cut_short = self._is_at_end = False
        self._has_repeated_a_query = False
        self._start_error: RollforwardError | None = None

    # Starting.

    def _start(self) -> None:
        self._prepare()
        service_environment.keep_in_driver(self._settings)
        self._folder.mkdir(exist_ok=True)
        self._await_predecessor()
        if not self._stop.is_set():
            self._finish_earlier_batches()
        if not self._stop.is_set() and not self._is_replaced:
            if self._settings.snapshot_config() is not None:
                warm_up_in_background("download of snapshots", self._download_snapshots)
            self._launcher.lags.start(self._metrics.set_lags)
            self._host.start()

    def _download_snapshots(self) -> None:
        """Use the time in which the JVM starts. No query is taken over before the script starts it."""
        for deployed in deployed_stages(self._row):
            if not deployed.stage.stateless and not self._may_stay_in_driver(deployed):
                self._servers.download_early(deployed.task_specs(self._settings.states), deployed.batches_topic_id)

    def _finish_earlier_batches(self) -> None:
        with self._registry.engine.connect() as connection:
            body = find_body(AuthenticatedSnapshot(connection), self.name)
        if body is None or revision_of(body) != self._row.revision:
            return
        earlier = EarlierVersions(self._row, body, self._settings, lambda: self._stop.is_set() or self._is_replaced)
        earlier.note_jars()
        discard_old_rows(self._row, body, self._settings)
        if earlier.have_work():
            self._state = "recovering"
            self._heartbeat.beat_now()
            earlier.finish()
            self._state = "starting"

    def _await_predecessor(self) -> None:
        """Wait for the previous driver, which sees our registry row and exits.

        Kafka fences neither its script nor its queries on Spark.
        """
        self._lock = (self._folder / "driver.lock").open("w")
        deadline = Deadline(_TAKEOVER_S)
        while not self._stop.is_set() and not deadline.has_passed:
            with suppress(BlockingIOError):
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            time.sleep(_POLL_S)
        log.warning("the previous driver has not exited", pipeline=self.name)

    def _run_script(self) -> None:
        script = self._script
        bundle = stored_code.load(self._settings, self._registry, self.name, script.code)
        values = deployed_variables(self._settings, self.name, script)
        self._secrets.learn(values)
        os.environ.update(values)
        self._launcher.variables.update(variables.mentioned(bundle, os.environ))
        use_zone(script.time_zone)
        folder = self._folder / script.code[:16]
        archives = program.unpack(bundle, folder)
        context: ScriptContext = ScriptContext(
            *(self._settings, self.name, self._work, self._secrets),
            jars=lambda packages: self._jars(packages, context.given_packages),
            archives=lambda: archives,
            variables=values.keys,
            notice=lambda text: log.warning(str(text)),
            options=bundle.options,
            on_jvm=self._application.remove_predecessors,
            on_created=self._context_created,
        )
        context.add_line_packages()
        intercept_process(context, self._queries, self._handler)
        intercept_queries(self._queries, self._start_query, self._secrets.learn)
        check_batch_writes(self._settings)
        redirect_writes(script.cloning)
        program.run_main(bundle, program.enter(bundle, folder, archives[1:]))

    def _jars(self, packages: Packages, submitted: Sequence[str]) -> Sequence[Path]:
        """The jar files of the Maven packages that the script asks for.

        The launcher of this process has already resolved the deployed ones into `spark_jars`. Earlier releases did not
        deploy the `submitted` packages if the code named others.
        """
        if any(map(is_lake_package, packages.coordinates)):
            require_lake_package(self._script)
        asked = {each for each in packages.coordinates if each not in submitted and not is_lake_package(each)}
        if missing := asked - set(self._script.packages.coordinates):
            raise InvalidConfig(
                "the script asks for packages that it did not name when it was deployed",
                packages=", ".join(sorted(missing)),
                hint="restore its environment variables and configuration files, or deploy it with --replace",
            )
        return self._settings.spark_jars

    def _context_created(self, context: SparkContext) -> None:
        self._watchdog.watch_jvm(jvm.launched_process(), jvm.ping)
        self._application.watch(context)
        self._heartbeat.show_spark(context.uiWebUrl)
        log.info("spark is up", pipeline=self.name, time_zone=local_zone())
        if not self._script.time_zone and self._launcher.reports_writes:
            self._launcher.writes.report_zone(local_zone())

    def _start_query(self, frame: DataFrame, writer: Writer, native: DataStreamWriter) -> LiveQuery:
        before = self._queries.all()
        try:
            query = self._launcher.start(frame, writer, native)
        except RollforwardError as error:
            # Many scripts log every error and exit with status 0.
            self._start_error = error
            raise
        earlier = before.get(query.record.name)
        self._restarted.follow({} if earlier is None else {query.record.name: earlier})
        self._has_repeated_a_query |= earlier is not None and earlier.failure is None
        if self._until_end and earlier is not None and (self._was_cut_short or not earlier.records):
            # The script starts this query over and over.
            self._was_cut_short = self._is_at_end = True
        return query

    # Supervising.

    def _watch(self) -> bool:
        ending = run_in_background("until-end", self._run_to_end) if self._until_end else None
        while not self._stop.wait(_POLL_S if self._until_end or self._state != "running" else 5 * _POLL_S):
            self._watchdog.require_jvm()
            self._servers.replace_dead()
            self._update_state()
            self._restarted.follow(self._queries.all())
            # In this order: a query has its failure before it is inactive, and the script its error before it has ended.
            is_over = self._host.has_ended and not self._queries.active()
            if (failed := self._error(patient=not is_over)) is not None:
                raise failed
            if is_over and not self._was_cut_short:
                self._finish()
            if is_over or self._is_at_end:
                return True
            if ending is not None and ending.done():
                ending.result()
        self._signal_script()
        return False

    def _signal_script(self) -> None:
        """Call the script's SIGTERM handler, and give the script time to stop its queries in its own way."""
        self._queries.is_signalled = True
        if not self._handler.start():
            return
        self._state = "stopping"
        self._heartbeat.beat_now()
        deadline = Deadline(_GRACE_S)
        while not (self._host.has_ended or self._handler.has_raised or self._aborted.is_set() or deadline.has_passed):
            self._host.join(_POLL_S)

    def _update_state(self) -> None:
        if self._state == "running":
            return
        started = self._queries.all().keys()
        is_complete = {query.name for query in self._script.queries} <= started or self._host.is_waiting(_QUIET_S)
        is_open = all(query_driver.is_open for query_driver in list(self._drivers))
        is_well = not self._host.has_ended or bool(self._queries.active())
        state = "recovering" if not is_open else "running" if started and is_complete and is_well else self._state
        if state != self._state:
            self._state = state
            self._heartbeat.beat_now()

    def _error(self, *, patient: bool = False) -> BaseException | None:
        """The error with which the driver should exit, if any: it was fenced, or a query or the script failed.

        With `patient`, a query that has just failed is ignored for a few seconds, so that the script can restart it.
        """
        if self._is_replaced:
            return Fenced("a newer driver has taken over the pipeline", pipeline=self.name)
        script_failed = self._host.error is not None
        for name, query in self._queries.all().items():
            error, ended = query.failure, query.terminated_at
            if error is None or ended is None:
                continue
            if isinstance(error, Fenced):
                return error
            if patient and not script_failed and time.monotonic() < ended + _GRACE_S:
                continue
            return query_failure(error, name, self._secrets)
        # What the script does after we have interrupted it is no failure.
        return None if self._queries.is_closing else self._start_error or self._host.failure()

    def _finish(self) -> None:
        """Record in the command log that the pipeline is not to run, so that no machine restarts it."""
        if not self._queries.all():
            raise ScriptFailed("the script ended without starting a query", hint="see its output in the driver's log")
        reach("script.ended")
        set_desired_state(self.name, STOPPED, self._settings, self._registry, cause=Cause.FINISH)
        self._has_finished = True
        log.info("the script has finished", pipeline=self.name)

    def _run_to_end(self) -> None:
        """Drive a run to the end of the input: whenever the script blocks, let its queries catch up, then stop them.

        The script may then go on and start other queries.
        """
        queries, idle_s, last_start = self._queries, 0.0, None
        while not self._drained.wait(_POLL_S):
            if queries.last_start != last_start:
                idle_s, last_start = 0.0, queries.last_start
            if not self._host.is_waiting(_QUIET_S):
                continue
            if active := self._unbounded():
                self._catch_up(active)
                self._was_cut_short = True
                for query in active:
                    query.stop()
            elif not queries.active():
                idle_s += _POLL_S
                self._is_at_end |= idle_s > _GRACE_S

    def _unbounded(self) -> list[LiveQuery]:
        return [query for query in self._queries.active() if not query.record.is_bounded]

    def _catch_up(self, active: list[LiveQuery]) -> None:
        """Wait until all queries have caught up.

        One may read what another writes, and the script may start more meanwhile.
        """
        rounds = 0
        while rounds < len(active):
            before = sum(query.records for query in active)
            for query in active:
                query.catch_up()
            added = [query for query in self._unbounded() if query not in active]
            active += added
            rounds += 1
            if rounds > 1 and not added and sum(query.records for query in active) == before:
                return

    def _query_activities(self) -> list[Activity]:
        # One that the script has stopped before its first trigger owes no progress.
        queries = self._queries.all().values()
        return [query.activity for query in queries if query.isActive or query.failure or query.activity.trigger]

    def _troubles(self) -> list[tuple[Trouble, str]]:
        runs = self._queries.all()
        texts = [
            f"query {error.query} has failed with {error.summary}"
            if runs[error.query].failure
            else f"the script restarts query {error.query} after {error.summary}"
            for error in self._restarted.errors(runs)
        ]
        return [(Trouble.RETRYING, text) for text in texts] + super()._troubles()

    def _blocker(self) -> ErrorRecord | None:
        return super()._blocker() or next(iter(self._restarted.errors(self._queries.all())), None)

    def _has_all_queries(self) -> bool:
        """A script may start the next query when one with an end, such as `availableNow`, has finished."""
        if self._state != "running":
            return False
        is_missing = {query.name for query in self._script.queries} - self._queries.all().keys()
        if is_missing and time.monotonic() < (self._queries.last_start or 0.0) + _MISSING_S:
            return False
        active = self._queries.active()
        runs_on = bool(active) and not any(query.record.is_bounded for query in active)
        return self._has_repeated_a_query or (runs_on and self._host.is_waiting(_QUIET_S))

    def _final_troubles(self) -> list[tuple[Trouble, str]]:
        writes = [(Trouble.FAILED_WRITE, text) for text in self._failed_writes() if self._has_finished]
        points = [(Trouble.NO_POINTS, each.final_warning) for each in list(self._launcher.spark_points.values())]
        return [*writes, *points, *super()._final_troubles()]

    def _progress_report(self) -> dict[str, Any]:
        copied = sum(each.final_progress for each in list(self._launcher.spark_points.values()))
        return super()._progress_report() | ({FINAL_POINTS: copied} if copied else {})

    def _failed_writes(self) -> list[str]:
        return [each.warning for each in list(self._launcher.failed_writes.values())]

    def _point_warnings(self) -> list[str]:
        return super()._point_warnings() + [each.warning for each in list(self._launcher.spark_points.values())]

    def _is_unfenced(self) -> bool:
        return self._launcher.is_unfenced()

    def _stop_if_wanted(self) -> None:
        super()._stop_if_wanted()
        row = self._registry.driver(self.name)
        self._is_replaced = row is not None and (row.pid, row.host) != (os.getpid(), socket.gethostname())

    # Stopping.

    def _await_batches(self, timeout_s: float) -> None:
        queries = self._queries
        was_waiting = queries.close()
        for query in queries.active():
            query.request_stop()
        super()._await_batches(timeout_s)
        self._launcher.lags.close(_GRACE_S)
        self._launcher.writes.close(_GRACE_S)
        queries.flush(_GRACE_S)
        queries.interrupt()
        if was_waiting and not self._aborted.is_set():
            self._host.join(_GRACE_S)
        if not self._aborted.is_set():
            self._handler.join(_GRACE_S)
        self._launcher.checkpoints.close(_GRACE_S)

    def _active_queries(self) -> list[str]:
        if self._aborted.is_set():
            return super()._active_queries()
        return [query.record.name for query in self._queries.active()]

    def _wants_snapshot(self) -> bool:
        has_stores = any(query.record.stages for query in self._queries.all().values())
        return has_stores and (self._has_finished or self._stop.is_set())

    def _final_state(self) -> str:
        return FINISHED if self._has_finished else super()._final_state()
