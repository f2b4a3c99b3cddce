"""Runs a stored script only to get its Spark session and its queries. None starts, and nothing that exists is changed."""

import os
import threading
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import NoReturn

from pyspark.errors import AnalysisException, PySparkAttributeError
from pyspark.sql import DataFrame
from pyspark.sql.streaming import DataStreamWriter

from pipelines.config.names import spark_folder
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.script_runtime.hosting import program, service_environment
from pipelines.script_runtime.hosting.context import ScriptContext
from pipelines.script_runtime.hosting.creations import Creations
from pipelines.script_runtime.hosting.deletions import Deletions
from pipelines.script_runtime.hosting.host import Host
from pipelines.script_runtime.hosting.intercept import intercept_process, intercept_queries
from pipelines.script_runtime.hosting.spark_guard import guard_jvm
from pipelines.script_runtime.queries.live import LiveQuery, Queries
from pipelines.script_runtime.queries.redirects import redirect_writes, redirected
from pipelines.scripts.compiler.planner import PlannedQuery, Planner
from pipelines.scripts.deployment import stored_code
from pipelines.scripts.deployment.check_journal import CheckJournal
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.lineage import used_locations
from pipelines.scripts.deployment.shared_variables import deployed_variables
from pipelines.scripts.deployment.time_zone import use_zone
from pipelines.scripts.deployment.variables import Secrets
from pipelines.tables.writer import Writer
from statestore.errors import RollforwardError

_POLL_S = 0.05
# A script that starts no query for this long is considered to be waiting.
_QUIET_S = 10.0


class IdleScript:
    """The script of the pipeline `row`, which takes this process over. `started` has the queries that it has reached."""

    def __init__(self, row: PipelineDefinition, settings: Settings, variables: Mapping[str, str] | None = None) -> None:
        assert row.script is not None
        self._row = row
        self._variables = variables
        self._settings = settings
        self.script = Script.from_json(row.script)
        self.work = spark_folder(settings.home, row.name)
        self.secrets = Secrets()
        self.deletions = Deletions()
        self._creations = Creations(self.deletions, CheckJournal(settings.home, row.name, self.secrets.masked))
        stored = {name: [each.stage for each in chain] for name, chain in deployed_chains(row).items()}
        self.planner = Planner(row.name, self.script, stored, settings, self.secrets)
        self.started: dict[str, tuple[DataFrame, PlannedQuery]] = {}
        self.has_failed_analysis = False
        self._queries = Queries(self._pause)
        self._wanted: set[str] = set()
        self._paused = threading.Event()
        self._rejected: RollforwardError | None = None

    def run_until(self, queries: Iterable[str]) -> RollforwardError | None:
        """Run the script until it has started these queries, waits or ends. Returns its error, if it has failed."""
        self._wanted = set(queries)
        host = Host(self._run_script, self._queries, self.secrets)
        host.start()
        while not self._paused.wait(_POLL_S) and not host.is_waiting(_QUIET_S):
            pass
        self.deletions.python_files.note_pause()
        self.has_failed_analysis = isinstance(host.error, (AnalysisException, PySparkAttributeError))
        return self._rejected or host.failure()

    def remove_created(self) -> list[str]:
        """Remove all that the script has created. Returns what remains, without secrets."""
        return list(map(self.secrets.masked, self._creations.remove()))

    def explained(self, error: RollforwardError) -> RollforwardError:
        """The script's error, with a hint at the skipped calls that may have caused it."""
        return self.deletions.explained(error, self.secrets.masked)

    def _run_script(self) -> None:
        script, settings, name = self.script, self._settings, self._row.name
        with closing(Registry(settings.metastore)) as registry:
            bundle = stored_code.load(settings, registry, name, script.code)
            self.deletions.datasets.add_deployed(used_locations(registry.pipelines()))
        values = deployed_variables(settings, name, script) if self._variables is None else self._variables
        service_environment.keep_in_driver(settings)
        self.secrets.learn(values)
        os.environ.update(values)
        use_zone(script.time_zone)
        archives = program.unpack(bundle, self.work / "code")
        context = ScriptContext(
            *(settings, name, self.work, self.secrets),
            jars=lambda _packages: settings.spark_jars,
            archives=lambda: archives,
            variables=values.keys,
            # The deploy has shown them.
            notice=lambda _text: None,
            options=bundle.options,
        )
        context.add_line_packages()
        intercept_process(context, self._queries)
        intercept_queries(self._queries, self._start, self.secrets.learn)
        redirect_writes(script.cloning)
        file = program.enter(bundle, self.work / "code", archives[1:])
        self.deletions.guard_python()
        guard_jvm(self.deletions, self._creations)
        program.run_main(bundle, file)

    def _start(self, frame: DataFrame, writer: Writer, _native: DataStreamWriter) -> LiveQuery:
        try:
            writer = redirected(self.script.cloning, frame.sparkSession, writer)
            with self.planner.lock:
                planned = self.planner.plan(frame, writer, self._queries)
        except RollforwardError as error:
            # The script might catch it.
            self._rejected = error
            self._pause()
        self.started[planned.record.name] = frame, planned
        if self.started.keys() >= self._wanted:
            self._pause()
        idle = LiveQuery(self._queries, planned.record, writer.query_name, planned.record.name)
        self._queries.add(idle)
        return idle

    def _pause(self) -> NoReturn:
        """Block the script's thread forever, so that not even its `finally` blocks run."""
        self._paused.set()
        threading.Event().wait()
        raise AssertionError
