"""The processes that run on a machine: commands, and drivers with their store servers."""

import time
from contextlib import closing, suppress
from dataclasses import replace

from pipelines.driver.progress import ProgressMonitor
from pipelines.driver.query import QueryDriver, take_over
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.driver.services import Services
from pipelines.driver.watchdog import Watchdog
from pipelines.host.activity import Sample
from pipelines.metastore.deploy import deployed_chains, deployed_stages, require_unchanged
from pipelines.metastore.registry import STOPPED
from pipelines.reads.as_of import snapshots_of
from pipelines.script_runtime.queries.old_rows import discard_old_rows, discard_rows_of_other_builds
from pipelines.script_runtime.queries.unfinished import find_unfinished
from pipelines.spark.session import SparkStart
from statestore.errors import Unavailable
from statestore.kafka.admin import Admin
from statestore.log.batch_log import QueryBuild
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.spark import Spark

PROGRESS_TIMEOUT_S = 20.0


class Program:
    """A process that calls `work` with its machine's settings, and exits with 0, or with 1 and an `error`."""

    def __init__(self, settings, work):
        self.settings = settings
        self.servers = []
        self.embedded = []
        self.queries = []
        self.error = None
        self.started_at = time.time()
        self.process = SCHEDULER.launch(
            f"{settings.home.name}{len(SCHEDULER.processes)}", self, lambda: self._main(work)
        )
        self.process.on_exit.append(lambda: [server.kill() for server in self.servers])

    def _main(self, work):
        try:
            work(self.settings)
        except Exception as error:
            SCHEDULER.require_alive()
            self.error = error
        self.process.kill(int(self.error is not None))

    def abort(self):
        self.process.kill()

    @property
    def processes(self):
        return [each.process for each in (self, *self.servers)]

    @property
    def has_exited(self):
        return all(process.has_exited for process in self.processes)


class Driver(Program):
    """Runs the pipeline as `row` and `body` define it. `mode` has options of `QueryDriver.launch`.

    As with signals, the first of the `stop_requests` ends it after the current batch, and the second aborts that.
    """

    def __init__(self, history, settings, row, body, mode):
        super().__init__(settings, self._run)
        self.row, self.mode = row, mode
        self.has_hung = False
        self.stop_requests = 0
        self.heartbeat_at = self.started_at
        self.spark = Spark(history.faults, history.records_max)
        self._history, self._body = history, body
        self.monitor = ProgressMonitor(
            lambda: [query.activity for query in self.queries], self, timeout_s=PROGRESS_TIMEOUT_S
        )
        self.progress = None

    def sample(self, _activity, _others):
        """The only signs of progress are writes of the store servers, as in a slow commit."""
        topics = self._history.cluster.topics
        logs = [each for name, topic in topics.items() if "changelog" in name for each in topic.partitions]
        return Sample({"changelogs": sum(each.end for each in logs)})

    def save_stacks(self, facts):
        self._history.trace.note(f"{facts.query} has stalled")

    def _run(self, settings):
        self.monitor.start()
        SCHEDULER.spawn(self._beat)
        for deployed in deployed_stages(self.row):
            require_unchanged(deployed, Admin(settings.kafka_config()))
        if self.row.script is not None:
            discard_old_rows(self.row, self._body, settings)
            while unfinished := find_unfinished(self.row, self._body, settings):
                self._finish(unfinished[0])
        services = self._services()
        self.queries = [self._query(stages, services) for stages in deployed_chains(self.row).values()]
        if self.row.script is not None:
            build = QueryBuild(self.row.revision, self._history.workload.variables)
            if len(self.queries[0].stages) > 1:
                discard_rows_of_other_builds(deployed_stages(self.row), self._body, build, settings)
            self.queries[0].stages[0].build = build
            self.queries[0].launch(**self.mode)
        else:
            take_over(self.queries, resume=lambda query: query.resume_and_start(until_end=bool(self.mode)))
        self._watch(services.servers)
        for query in self.queries:
            query.close()
        if settings.snapshot_on_stop and self.stop_requests < 2:
            with suppress(Unavailable):
                services.servers.snapshot()
                for point in services.stop_points.values():
                    point.publish_last()
        services.servers.close()

    def abort(self):
        self.stop_requests = 2
        for query in self.queries:
            query.abort()

    def _beat(self):
        while True:
            time.sleep(0.5)
            self.heartbeat_at = time.time()
            self.progress = {**self.monitor.report(), "process_started": self.started_at}
            row = self._history.metastore.row
            if row.desired == STOPPED or row.revision > self.row.revision:
                self.stop_requests = self.stop_requests or 1

    def _services(self):
        servers = StoreServers.of(self.row.name, self.settings)
        Watchdog(servers, answer_timeout_s=self.settings.answer_timeout_s).start()
        snapshots = snapshots_of(self.settings) if self._history.takes_points else None
        return Services(
            self.settings, servers, SparkStart(lambda: None), snapshots=snapshots, revision=self.row.revision
        )

    def _query(self, stages, services):
        return QueryDriver([(each, self._history.workload.runner(each.stage)) for each in stages], services)

    def _finish(self, unfinished):
        """Have an earlier version of a script finish its batch."""
        version = next(each for each in self._body["earlier"] if each["script"]["code"] == unfinished.code)
        stages = deployed_chains(replace(self.row, **version))[unfinished.query][: unfinished.stages]
        services = self._services()
        with closing(services.servers), closing(self._query(stages, services)) as query:
            take_over([query])

    def _watch(self, servers):
        while True:
            running = [query for query in self.queries if query.following]
            for query in self.queries:
                if query.error is not None:
                    raise query.error
            if not running:
                return
            for query in running if self.stop_requests else ():
                query.stop()
                if self.stop_requests > 1:
                    query.abort()
                    query.cancel_job()
            servers.replace_dead()
            time.sleep(0.1)
