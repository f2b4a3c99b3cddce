"""The streaming driver, which runs a pipeline in a detached process or in the foreground (`rollforward run`).

It owns every query of the pipeline, writes a heartbeat to the registry, and exits with `EXIT_FENCED` when a newer
driver exists. It stops between batches on SIGTERM or SIGINT, or when the pipeline's desired state is "stopped". A
second signal aborts the running batches, and a third skips all remaining waits; so the sender decides how long a stop
may take (`ops/drivers/control.py`). The store servers, the JVM and Spark's Python workers exit with the driver, even if it is
killed.
"""

import math
import os
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import structlog
from pyspark.sql import SparkSession

from pipelines.backfill.requests import BackfillRequests
from pipelines.config import names
from pipelines.config.secrets import Secrets
from pipelines.config.settings import AT_ONCE, Settings
from pipelines.delivery.sql.runner import sink_summaries
from pipelines.driver.batch_reports import BatchDone, MergedReports, batch_writer, report_window_s
from pipelines.driver.cpu_budget import CpuBudget
from pipelines.driver.heartbeat import Heartbeat
from pipelines.driver.key_java import require_same_java_for_sql
from pipelines.driver.layers import GroupCoordinator
from pipelines.driver.metrics import DriverMetrics
from pipelines.driver.probe import DriverProbe
from pipelines.driver.progress import Activity, ProgressMonitor
from pipelines.driver.query import QueryDriver, take_over
from pipelines.driver.servers.embedded import opens_quickly
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.driver.services import Services, StopPoint
from pipelines.driver.signals import StopSignals
from pipelines.driver.sink_wait import SinkWait
from pipelines.driver.stage import BatchAborted
from pipelines.driver.table_watch import TableWatch
from pipelines.driver.watchdog import Watchdog
from pipelines.engine import jit_warmup
from pipelines.host.error_record import ErrorRecord
from pipelines.host.out_of_memory import OUT_OF_MEMORY
from pipelines.host.processes import remove_left
from pipelines.metastore.deploy import DeployedStage, deployed_chains, deployed_stages, require_unchanged
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.owners import SHARED_HINT, Owners
from pipelines.metastore.progress import HAS_ALL_QUERIES, TRIED, Trouble
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import PLANNED_START, STOPPED, PipelineDefinition, Registry
from pipelines.metastore.service import Metastore
from pipelines.metastore.standing_warnings import SHARED_NAME, StandingWarning, StandingWarnings
from pipelines.metastore.trust_table import Authenticity
from pipelines.metrics.traces import traces_of
from pipelines.plan.sink import SQL_SINK, sink_plan
from pipelines.scripts.deployment.definition import Script
from pipelines.spark import jvm
from pipelines.spark.background import run_in_background, warm_up_in_background
from pipelines.spark.cluster import Application
from pipelines.spark.root_cause import record_of
from pipelines.spark.session import SparkStart, start_session, start_workers
from statestore.errors import Fault, Fenced, RollforwardError, Unavailable, fault_of, full_disk, text_of
from statestore.kafka.admin import Admin
from statestore.kafka.faults import kafka_error
from statestore.runtime.clock import Deadline
from statestore.snapshots.service import Snapshots

log = structlog.get_logger()
# After an error, the timeout for the other queries' running batches. No caller is waiting that could send a second
# signal.
_DRAIN_TIMEOUT_S = 60.0
# The poll interval while waiting for batches and snapshots at shutdown.
_SHUTDOWN_POLL_S = 0.02
# How often the metastore's command log is read. A writer updates its own database, which is usually the same as ours.
_LOG_S = 10.0
# How often the cancellation of an aborted batch is repeated.
_ABORT_S = 0.5
# The supervision interval during startup, in a run to the end of the input, and in a continuous run. The last is long
# to keep an idle driver cheap: a query that finds a dead server replaces it itself.
_STARTING_S = 0.02
_UNTIL_END_S = 0.1
_RUNNING_S = 0.5
# If opening the tasks takes longer than this, Spark starts meanwhile, for the backlog that builds up.
_SLOW_OPEN_S = 2.0
# The store servers' shutdown timeout, by the number of stop requests received.
_SERVERS_S = {0: 10.0, 1: 10.0, 2: 1.0, 3: 0.1}


@dataclass
class RunTotals:
    """Record and batch counts of one driver run."""

    records: int = 0
    dead_letters: int = 0
    late_records: int = 0
    batches: int = 0


class PipelineDriver:
    """Runs all queries of one pipeline in this process."""

    def __init__(
        self, pipeline: PipelineDefinition, settings: Settings, registry: Registry, *, until_end: bool
    ) -> None:
        self.name = pipeline.name
        self.totals = RunTotals()
        self._row = pipeline
        self._secrets = Secrets()
        identity = f"{settings.service}/{pipeline.name}/{pipeline.deployed_at}"
        self._application = Application(settings, identity, self._is_current)
        self._settings = self._application.settings
        self._registry = registry
        self._admin = Admin(self._settings.kafka_config())
        self._until_end = until_end
        self._state = "starting"
        self._stop = threading.Event()
        # The number of stop requests so far. Each one makes the stop more urgent.
        self._stop_requests = 0
        self._aborted = threading.Event()
        self._skip_waits = threading.Event()
        self._drained = threading.Event()
        # Spark and each query start in the background.
        self._spark = SparkStart(self._start_spark)
        self._startups: list[Future[None]] = []
        self.signals = StopSignals(self.request_stop)
        self._heartbeat = Heartbeat(
            pipeline.name,
            registry,
            self._state_and_servers,
            self._stop_if_wanted,
            deployed_at=pipeline.deployed_at,
            revision=pipeline.revision,
            troubles=self._troubles,
            blocker=self._blocker,
            progress=self._progress_report,
        )
        self._batch_rows = MergedReports(self._write_batch_row, report_window_s(settings))
        self._tables = TableWatch(registry.engine, pipeline, settings.observe_every_s)
        self._drivers: list[QueryDriver] = []
        # In a run to the end of the input, sinks start when all results are written.
        self._last: list[QueryDriver] = []
        # Stays None for a script.
        self._layers: GroupCoordinator | None = None
        self._sink_wait = SinkWait(settings.sink_wait_s)
        self._work = names.spark_folder(settings.home, pipeline.name)
        self._servers = StoreServers.of(pipeline.name, settings, on_lost=self._cancel_jobs_at, on_opened=self._opened)
        self._watchdog = Watchdog(self._servers, answer_timeout_s=settings.answer_timeout_s)
        self._budget = None if until_end else CpuBudget.of(settings, self.name)
        self._traces = traces_of(settings, self.name)
        probe = DriverProbe(self._servers, self._drivers, settings.home.absolute() / "logs" / f"{self.name}-stacks.txt")
        self._progress: ProgressMonitor = ProgressMonitor(
            self._activities, probe, timeout_s=settings.progress_timeout_s
        )
        self._metrics = DriverMetrics(
            self.name, settings, self._servers, self._drivers, self._reported_state, self._progress.facts
        )
        self._metastore = Metastore(with_short_timeout(settings), registry.engine)
        self._log_from = 0.0
        self._has_identified = False
        self._tried: frozenset[str] = frozenset()
        self._tried_lock = threading.Lock()
        self._stop_points: dict[str, StopPoint] = {}

    def _services(self, settings: Settings, masked: Callable[[str], str] = str) -> Services:
        snapshots = settings.snapshot_config()
        return Services(
            settings,
            self._servers,
            self._spark,
            self._traces,
            masked,
            is_first_revision=self._row.revision == 1,
            budget=self._budget,
            admin=self._admin,
            snapshots=None if snapshots is None else Snapshots(snapshots),
            revision=self._row.revision,
            stop_points=self._stop_points,
            tables=self._tables,
            script=None if self._row.script is None else Script.from_json(self._row.script),
        )

    def request_stop(self) -> None:
        """Stop after the running batches. A second call aborts them, and a third skips all remaining waits."""
        self._stop_requests += 1
        self._stop.set()
        # A concurrent start command must see at once that this driver is stopping.
        self._heartbeat.beat_now()
        if self._stop_requests == 2:
            self._aborted.set()
            # In its own thread, so that a third request is still handled.
            threading.Thread(target=self._abort, daemon=True).start()
        elif self._stop_requests > 2:
            self._skip_waits.set()

    def _abort(self) -> None:
        """Abort the running batches, and keep cancelling their jobs until they end.

        Each query is cancelled in its own thread, because the JVM may hang.
        """
        for driver in self._drivers:
            driver.abort()
        # After the aborts, so that a query that was waiting for Spark wakes up with its abort flag set.
        self._spark.abort()
        while not self._drained.is_set():
            cancelling = [
                threading.Thread(target=self._attempt, args=(driver.cancel_job,), daemon=True)
                for driver in self._drivers
            ]
            for thread in cancelling:
                thread.start()
            for thread in cancelling:
                thread.join()
            self._drained.wait(_ABORT_S)

    def run(self) -> None:
        """Run until stopped, or until the end of the input.

        Raises the error that stopped the driver, or `Unavailable` if a run to the end of the input was stopped early.
        """
        port, metrics_error = None, None
        try:
            port = self._metrics.start()
        except OSError as error:
            # Raised once the driver has a row, from which `status` and Dagster take the cause.
            metrics_error = error
        self._inherit_progress()
        self._progress.start()
        self._heartbeat.start(metrics_port=port)
        self._heartbeat.hold_lease(self._settings, self._is_unfenced)
        reached = False
        failed = None
        try:
            if metrics_error is not None:
                raise metrics_error
            self._start()
            reached = self._watch()
        except BaseException as error:
            failed = error
        failed = self._end(failed)
        if failed is not None:
            raise failed
        if self._until_end and not reached:
            # The caller must not mistake partial totals for a complete run.
            hint = "committed batches are kept; run the command again to continue"
            raise Unavailable("driver was stopped before the end of its input", pipeline=self.name, hint=hint)

    def _prepare(self) -> None:
        # A rewind that began before this driver had a row does not wait for it.
        (self._registry.find(self.name) or self._row).require_no_rewind()
        self._servers.launch(expects_tasks=bool(self._row.queries))
        if self._row.queries:
            warm_up_in_background("JIT compilation", jit_warmup.ready)
        self._admin.check()
        # Check this before fencing an earlier driver.
        for deployed in deployed_stages(self._row):
            require_unchanged(deployed, self._admin)
        self._record_owner()
        self._servers.sweep()
        remove_left(self._work.parent, f"{self.name}-")
        self._watchdog.start()
        if self._budget is not None:
            self._budget.start()

    def _record_owner(self) -> None:
        """Record the pipeline's service in Kafka if that is missing, and warn if another service has its name too."""
        others = Owners(self._settings).adopt(self.name)
        if not others:
            return
        text = (
            f"A pipeline of this name is also deployed in service {', '.join(others)}, and their state may mix: "
            f"{SHARED_HINT}."
        )
        log.warning(text, pipeline=self.name)
        StandingWarnings(self._registry.engine).add(self._row, StandingWarning("", SHARED_NAME, text))

    def _start(self) -> None:
        settings = self._settings
        chains = deployed_chains(self._row)
        self._prepare()
        require_same_java_for_sql(settings, self._registry, self._row)
        warm_up_in_background("store servers", self._start_servers)
        services = self._services(settings)
        for deployed in deployed_stages(self._row):
            if (plan := sink_plan(deployed.stage)) is not None:
                self._tables.follow(deployed.stage.query, partial(sink_summaries, plan, settings))
        layers = self._layers = GroupCoordinator(
            self._row, settings, self._registry, until_end=self._until_end, budget=self._budget, admin=self._admin
        )
        for name, stages in chains.items():
            is_waiting = partial(self._heartbeat.is_requested, name)
            requests = BackfillRequests(
                Recomputes(self._registry.engine),
                self.name,
                name,
                is_waiting,
                self._row.deployed_at,
                settings.kafka_config(),
            )
            runners = [(deployed, layers.runner(deployed, services)) for deployed in stages]
            self._drivers.append(QueryDriver(runners, services, self._done, requests, layers.member(name)))
        take_over(self._drivers, open_tasks=lambda _all: self._open_tasks(), resume=self._begin_in_background)

    def _start_servers(self) -> None:
        self._servers.start_early(embedded=all(map(self._may_stay_in_driver, deployed_stages(self._row))))

    def _may_stay_in_driver(self, deployed: DeployedStage) -> bool:
        return self._servers.may_embed and opens_quickly(deployed, self._settings.states, self._admin)

    def _open_tasks(self) -> bool:
        """Open the tasks of all stages at once.

        Returns False if a stop is requested first: recovery can take minutes, and the next start repeats it.
        """
        self._state = "recovering"
        self._heartbeat.beat_now()
        opening = run_in_background("opening tasks", partial(self._servers.ensure, "start"))
        slow_from = Deadline(_SLOW_OPEN_S)
        while not wait([opening], timeout=_STARTING_S).done:
            if self._stop.is_set():
                return False
            if slow_from.has_passed:
                self._start_spark_ahead()
        opening.result()
        log.info("all tasks are open", pipeline=self.name)
        return True

    def _check_startup(self) -> None:
        """Set the state to "running" once Spark and all queries have started. Raises a query's startup error."""
        over = [each for each in self._startups if each.done()]
        for each in over:
            each.result()
        # A resumed batch may wait for its user code without limit.
        begun = () if self._until_end else zip(self._drivers, self._startups, strict=False)
        waiting = [each for driver, each in begun if driver.waiting_for and each not in over]
        if len(over) + len(waiting) < len(self._startups):
            return
        catches_up = any(stage.batch_runner.postpones_spark for driver in self._drivers for stage in driver.stages)
        if catches_up and self._settings.spark_start == AT_ONCE and not self._until_end:
            return
        self._start_spark_ahead()
        if not self._spark.is_awaited:
            self._state = "running"
            self._heartbeat.beat_now()

    def _start_spark_ahead(self) -> None:
        """Start Spark before a batch needs it, if the settings say so.

        This waits until the queries have resumed, because a starting JVM would take the CPU from their first batches.
        A query that needs Spark starts it earlier.
        """
        if self._settings.spark_start == AT_ONCE:
            self._spark.ask()

    def _spark_is_up(self, session: SparkSession) -> None:
        self._application.watch(session.sparkContext)
        self._heartbeat.show_spark(session.sparkContext.uiWebUrl)
        # SparkContext may have replaced our signal handler, and only the main thread can restore it.
        self.signals.listen()
        # Clean up again: a killed driver's JVM may have written files since the first time.
        remove_left(self._work.parent, f"{self.name}-")
        log.info("spark is up", pipeline=self.name)
        for driver in self._drivers:
            warm_up_in_background(f"warm-up of {driver.name}", driver.warm_up)

    def _start_spark(self) -> SparkSession:
        jvm.launch(self._settings, self._work).result()
        session = start_session(self._settings, f"rollforward-{self.name}", self._work, on_jvm=self._jvm_is_up)
        start_workers(session)
        return session

    def _jvm_is_up(self) -> None:
        # Watch the JVM as soon as it responds, because it can hang while it creates the session.
        self._watchdog.watch_jvm(jvm.launched_process(), jvm.ping)
        self._application.remove_predecessors()

    def _is_current(self) -> bool:
        row = self._registry.driver(self.name)
        return row is not None and (row.pid, row.host) == (os.getpid(), socket.gethostname())

    def _begin_in_background(self, driver: QueryDriver) -> None:
        self._startups.append(run_in_background(f"start of {driver.name}", partial(self._begin, driver)))

    def _begin(self, driver: QueryDriver) -> None:
        """Resume and start one query, without waiting for Spark.

        If a stop came first, an unfinished batch stays planned.
        """
        if self._stop.is_set():
            return
        if not self._until_end:
            driver.failures.outlast_outages()
        if driver.stages[0].stage.kind != SQL_SINK:
            try:
                driver.resume()
            except BatchAborted:
                log.info("batch aborted", pipeline=self.name, query=driver.name, batch=driver.stages[0].batch)
            driver.start(until_end=self._until_end)
        elif self._until_end:
            self._last.append(driver)
        else:
            driver.resume_and_start(until_end=False)

    def _watch(self) -> bool:
        """Supervise the queries until a stop or the end of the input. Returns whether the end of the input was reached.

        Raises the error of a failed query.
        """
        while not self._stop.wait(self._poll_s()):
            self._watchdog.require_jvm()
            self._servers.replace_dead()
            session = self._spark.poll()
            if session is not None:
                self._spark_is_up(session)
            if self._state != "running":
                self._check_startup()
            # Check the threads before the errors: a failing thread sets its error before it exits.
            following = [driver.following for driver in self._drivers]
            failed = self._error()
            if failed is not None:
                raise failed
            if self._until_end:
                self._sink_wait.check({driver.name: driver.waiting_for for driver in self._drivers})
            if self._until_end and self._layers is not None:
                self._layers.require_progress()
            if self._until_end and self._state == "running" and not any(following):
                if not self._last:
                    return True
                while self._last:
                    self._last.pop().resume_and_start(until_end=True)
        return False

    def _poll_s(self) -> float:
        if self._state != "running":
            return _STARTING_S
        return _UNTIL_END_S if self._until_end else _RUNNING_S

    def _end(self, failed: BaseException | None) -> BaseException | None:
        """Let running batches finish, then stop everything.

        Returns the driver's error, which may come from a last batch.
        """
        self._state = "stopping"
        self._heartbeat.beat_now()
        for driver in self._drivers:
            driver.stopping.set()
        if self._layers is not None:
            self._layers.wake()
        if failed is not None and self._active_queries():
            self._attempt(partial(self._show_early, failed))
        self._await_batches(math.inf if failed is None else _DRAIN_TIMEOUT_S)
        self._batch_rows.flush()
        if failed is None and not self._aborted.is_set():
            self._tables.finish()
        if failed is None and not self._aborted.is_set():
            failed = self._error()
        if failed is not None:
            # `Fenced` takes precedence: a driver that has a successor must not be restarted.
            failed = next((each.error for each in self._drivers if isinstance(each.error, Fenced)), failed)
            failed = full_disk(failed) or failed
        self._watchdog.close()
        self._progress.close()
        if self._budget is not None:
            self._budget.close()
        if not self._skip_waits.is_set():
            for driver in self._drivers:
                self._attempt(driver.close)
        if failed is None and self._wants_snapshot() and not self._aborted.is_set():
            self._attempt(self._last_snapshot)
        self._attempt(lambda: self._metrics.close(planned=failed is None))
        self._attempt(lambda: self._servers.close(_SERVERS_S[min(self._stop_requests, 3)]))
        cause = "" if failed is None else self._watchdog.describe(failed)
        record = None if failed is None else self._record(failed, lacks_memory=cause.startswith(OUT_OF_MEMORY))
        self._attempt(jvm.end)
        self._attempt(self._traces.close)
        jvm.remove_files(self._work)
        if failed is None:
            troubles = [(kind, text) for kind, text in self._final_troubles() if text]
            warning = "; ".join(text for _, text in troubles)
            self._heartbeat.end(self._final_state(), warning, trouble=troubles[0][0] if troubles else "")
        else:
            state = "fenced" if isinstance(failed, Fenced) else "failed"
            self._heartbeat.end(state, cause, is_transient=fault_of(failed) is not None, cause=record)
        return failed

    def _show_early(self, failed: BaseException) -> None:
        self._heartbeat.driver_fails(self._record(failed, lacks_memory=False))

    def _record(self, failed: BaseException, *, lacks_memory: bool) -> ErrorRecord:
        """The root cause of the driver's end. A Java exception can be read only while the JVM runs."""
        record = record_of(failed)
        query = next((driver.name for driver in list(self._drivers) if driver.error is failed), record.query)
        if lacks_memory and not record.kind.endswith(MemoryError.__name__):
            record = replace(record, message=f"{OUT_OF_MEMORY}: {record.message}", hint="")
        return replace(record, query=query).masked(self._secrets.masked)

    def _is_unfenced(self) -> bool:
        """Whether the driver now runs a query that Kafka would not fence after a takeover. SQL has none."""
        return False

    def _wants_snapshot(self) -> bool:
        return bool(self._startups) and self._stop.is_set()

    def _final_state(self) -> str:
        """The driver's status to record in the registry after a clean shutdown."""
        return "stopped"

    def _error(self) -> BaseException | None:
        """The first error of any query, from its startup or from a batch."""
        at_start = [each.exception() for each in self._startups if each.done()]
        return next((e for e in (*at_start, *(driver.error for driver in self._drivers)) if e is not None), None)

    def _await_batches(self, timeout_s: float) -> None:
        """Wait until all queries have stopped, the timeout expires, or a third stop request arrives."""
        deadline = Deadline(timeout_s)
        while active := self._active_queries():
            if self._skip_waits.wait(_SHUTDOWN_POLL_S) or deadline.has_passed:
                log.warning(
                    "exiting with unfinished batches; the next driver will resume them",
                    pipeline=self.name,
                    queries=active,
                )
                break
        self._drained.set()

    def _active_queries(self) -> list[str]:
        """The names of the queries that are running or starting. A start cannot be cancelled."""
        begun = zip(self._drivers, self._startups, strict=False)
        starting = [f"start of {driver.name}" for driver, each in begun if not each.done()]
        return starting + [driver.name for driver in self._drivers if driver.following]

    def _last_snapshot(self) -> None:
        """Snapshot the stores at a planned stop, so that the next start is fast on an empty machine.

        A second stop request cancels the wait.
        """
        if not self._settings.snapshot_on_stop or self._settings.snapshot_config() is None:
            return
        taking = threading.Thread(target=self._attempt, args=(self._take_final_snapshots,), daemon=True)
        taking.start()
        while taking.is_alive():
            if self._aborted.wait(_SHUTDOWN_POLL_S):
                log.warning("final snapshots cancelled", pipeline=self.name)
                return

    def _take_final_snapshots(self) -> None:
        taken = self._servers.snapshot()
        log.info("final snapshots taken", pipeline=self.name, tasks=len(taken))
        # Without any, the storage is probably down, and each query would wait for it again.
        for point in list(self._stop_points.values()) if taken else ():
            point.publish_last()

    def _attempt(self, step: Callable[[], None]) -> None:
        """Run one shutdown step and only log its failure.

        The other steps must still run, for example after the JVM has died.
        """
        try:
            step()
        except Exception as error:
            log.warning("step failed", pipeline=self.name, step=step.__qualname__, error=text_of(error)[:300])

    def _cancel_jobs_at(self, address: str) -> None:
        """Cancel the Spark jobs that may be blocked on an unresponsive store server. Their batches are retried."""
        for driver in self._drivers:
            # In its own thread: the JVM may hang too, and the watchdog that calls this must stay free to detect that.
            cancel = partial(driver.cancel_job_at, address)
            threading.Thread(target=self._attempt, args=(cancel,), daemon=True).start()

    # Heartbeat callbacks and reports.

    def _stop_if_wanted(self) -> None:
        if self._until_end:
            return
        is_newest = self._follow_log()
        row = self._registry.find(self.name)
        if is_newest and (row is None or row.deployed_at != self._row.deployed_at):
            # Nothing could stop this driver later, because only the drivers of existing pipelines are looked up.
            log.warning("pipeline was dropped", pipeline=self.name)
            self._stop.set()
        if row is not None and row.revision > self._row.revision and row.authenticity is not Authenticity.UNKNOWN:
            log.info("pipeline was replaced; stopping for its new version", pipeline=self.name, revision=row.revision)
            self._stop.set()
        if row is not None and row.desired == STOPPED:
            self._stop.set()

    def _follow_log(self) -> bool:
        """Read the metastore's command log if that is due.

        Returns whether the database is now known to be up to date.
        """
        if time.monotonic() < self._log_from:
            return False
        self._log_from = time.monotonic() + _LOG_S
        try:
            is_current = self._metastore.refresh() is None
            if is_current and not self._has_identified:
                self._has_identified = True
                self._metastore.identify()
            if self._layers is not None:
                self._layers.refresh()
            return is_current
        except RollforwardError as error:
            # This only delays a stop request. The queries handle a Kafka outage themselves.
            log.warning("could not read the command log", pipeline=self.name, error=str(error))
            return False

    def _state_and_servers(self) -> tuple[str, list[dict[str, Any]]]:
        state = self._reported_state()
        return state, self._servers.describe(restoring=state != "stopping")

    def _inherit_progress(self) -> None:
        """Take what earlier drivers have learnt about the queries. If they reported nothing, the last batches stand in."""
        earlier = self._registry.driver(self.name)
        last_s = {row.query: row.seconds / row.batches for row in self._registry.newest_batches(self.name)}
        if earlier is not None and earlier.progress and earlier.progress["deployed_at"] == self._row.deployed_at:
            self._progress.inherit(earlier.progress["history"], earlier.progress.get("usual_batches", last_s))
            if earlier.revision == self._row.revision:
                self._tried = frozenset(earlier.progress.get(TRIED, ()))
        else:
            self._progress.inherit({query: (seconds, 0) for query, seconds in last_s.items()}, last_s)

    def _query_activities(self) -> list[Activity]:
        return [driver.activity for driver in list(self._drivers)]

    def _activities(self) -> list[Activity]:
        """What each query is doing. A wait for executors is an outage, and Spark's start has its own timeout."""
        activities = self._query_activities()
        if self._application.trouble:
            return [replace(each, is_retrying=True, retry_at=math.inf) for each in activities]
        return [replace(each, retry_at=math.inf) for each in activities] if self._spark.is_awaited else activities

    def _troubles(self) -> list[tuple[Trouble, str]]:
        upstreams = [] if self._layers is None else self._layers.trouble()
        sinks = [driver.waiting_for for driver in list(self._drivers)]
        failures = [driver.failures.failure for driver in list(self._drivers)]
        throttled = ", ".join(driver.name for driver in list(self._drivers) if driver.throttled_s)
        throttling = throttled and str(kafka_error(Fault.THROTTLING, f"a quota delays the commits of {throttled}"))
        splits = [driver.split_warning.text for driver in list(self._drivers)]
        untrimmed = [text for driver in list(self._drivers) for text in list(driver.lockstep.untrimmed.values())]
        texts = {
            Trouble.RETRYING: [self._application.trouble, *failures, *sinks],
            Trouble.FAILED_WRITE: self._failed_writes(),
            Trouble.THROTTLED: [throttling],
            Trouble.WAITING: upstreams,
            Trouble.UNTRIMMED: untrimmed,
            Trouble.NO_POINTS: self._point_warnings(),
            Trouble.SPLIT: splits,
        }
        return [(kind, text) for kind in Trouble for text in texts[kind] if text]

    def _point_warnings(self) -> list[str]:
        return [driver.points.warning for driver in list(self._drivers) if driver.points is not None]

    def _blocker(self) -> ErrorRecord | None:
        error = next(filter(None, (driver.failures.error for driver in list(self._drivers))), None)
        return None if error is None or self._application.trouble else error.masked(self._secrets.masked)

    def _final_troubles(self) -> list[tuple[Trouble, str]]:
        """What the status still shows after an end without an error, most serious first."""
        return [(Trouble.NO_POINTS, each.final_warning) for each in list(self._stop_points.values())]

    def _progress_report(self) -> dict[str, Any]:
        # Before the facts, which must include every query that has started by then.
        has_all = self._has_all_queries()
        return self._progress.report() | {HAS_ALL_QUERIES: has_all, TRIED: sorted(self._tried)}

    def _has_all_queries(self) -> bool:
        """Whether no further query is expected to start."""
        return self._state == "running"

    def _failed_writes(self) -> list[str]:
        """The warnings about writes whose errors a script has caught."""
        return []

    def _reported_state(self) -> str:
        return "stopping" if self._stop.is_set() else self._state

    def _opened(self, cause: str, opened: dict[str, Any]) -> None:
        self._metrics.task_opened(opened)
        if self._state == "running":
            # Readers find a task's server through the heartbeat.
            self._heartbeat.beat_now()
        if cause == "start" and not self._heartbeat.is_failing:
            cause = PLANNED_START
        self._heartbeat.report(lambda registry: registry.add_recovery(self.name, cause, opened))

    def _done(self, done: BatchDone) -> None:
        self.totals.records += done.records
        self.totals.dead_letters += done.dead_letters
        self.totals.late_records += done.late_records
        self.totals.batches += 1
        if done.records > done.dead_letters and done.query not in self._tried:
            with self._tried_lock:
                self._tried |= {done.query}
        self._metrics.batch_done(done)
        self._batch_rows.add(done)
        self._tables.changed(done.query)

    def _write_batch_row(self, done: BatchDone) -> None:
        self._heartbeat.report(batch_writer(self.name, self._row.deployed_at, done))
