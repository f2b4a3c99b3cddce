"""Runs a script up to its first wait, with queries that read nothing, to learn what to deploy.

The script takes over the process, which must exit afterwards.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import wraps
from pathlib import Path

from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame
from pyspark.sql.streaming import DataStreamWriter

from pipelines.backfill.scripts.analysis import ScriptQuery, require_used, with_backfill
from pipelines.backfill.scripts.declarations import require_declared, unknown_queries
from pipelines.backfill.scripts.judgement import objection_to
from pipelines.config.cores import spark_cores
from pipelines.config.names import spark_folder
from pipelines.config.settings import Settings
from pipelines.delivery.guarantees import is_callback
from pipelines.metastore.function_calls import Calls
from pipelines.metastore.jobs import require_same_code
from pipelines.metastore.pipeline_body import DEFAULT_ON_ERROR
from pipelines.metastore.registry import Registry
from pipelines.plan.stage import Stage
from pipelines.script_runtime.hosting import program
from pipelines.script_runtime.hosting.context import ScriptContext
from pipelines.script_runtime.hosting.creations import Creations, remains_notices
from pipelines.script_runtime.hosting.deletions import Deletions
from pipelines.script_runtime.hosting.deployed_checkpoints import require_intended_starts, require_usable_checkpoint
from pipelines.script_runtime.hosting.failures import masked_error
from pipelines.script_runtime.hosting.host import Host
from pipelines.script_runtime.hosting.intercept import intercept_process, intercept_queries
from pipelines.script_runtime.hosting.later_queries import later_start
from pipelines.script_runtime.hosting.process_state import ProcessState
from pipelines.script_runtime.hosting.restarts import (
    discards_checkpoint,
    overwrite_notices,
    require_restartable,
    temporary_notices,
)
from pipelines.script_runtime.hosting.spark_guard import guard_jvm
from pipelines.script_runtime.queries.live import LiveQuery, Queries
from pipelines.script_runtime.queries.locations import (
    absolute_refs,
    check_batch_writes,
    require_shared_query,
    unshared_notices,
)
from pipelines.script_runtime.queries.redirects import redirect_writes, redirected
from pipelines.scripts.compiler.catalyst import kafka_sources
from pipelines.scripts.compiler.function_tables import (
    require_declarable,
    require_same_tables,
    resolution_notices,
    table_notices,
)
from pipelines.scripts.compiler.kafka_options import SERVERS
from pipelines.scripts.compiler.key_shapes import with_key_shape
from pipelines.scripts.compiler.lake import engine_steps
from pipelines.scripts.compiler.lineage import with_lineage
from pipelines.scripts.compiler.planner import PlannedQuery, Planner
from pipelines.scripts.compiler.static_listings import with_earlier_listings
from pipelines.scripts.compiler.task_counts import idle_core_notices
from pipelines.scripts.compiler.tuning import delta_notices, state_notices
from pipelines.scripts.deployment import variables
from pipelines.scripts.deployment.bundle import Bundle
from pipelines.scripts.deployment.check_journal import CheckJournal
from pipelines.scripts.deployment.definition import Inspection, Packages, Request, Script
from pipelines.scripts.deployment.java_kafka import equivalent_settings
from pipelines.scripts.deployment.libraries import is_installed
from pipelines.scripts.deployment.lineage import used_locations
from pipelines.scripts.deployment.missing_packages import require_package
from pipelines.scripts.deployment.older_spark import ANSI, ansi_notice
from pipelines.scripts.deployment.other_brokers import unreachable_notices
from pipelines.scripts.deployment.project_files import ProjectFiles
from pipelines.scripts.deployment.repositories import labelled_urls, with_labels
from pipelines.scripts.deployment.spark_options import without_added_excludes, without_included
from pipelines.scripts.deployment.submit_line import JAVA_OPTIONS
from pipelines.scripts.deployment.time_zone import TZ, local_zone, use_zone
from pipelines.scripts.deployment.variable_reads import VariableReads
from pipelines.scripts.spark_state.exportable import why_not_exportable
from pipelines.scripts.spark_state.script import Importing, ScriptImport
from pipelines.spark.java import is_stopped
from pipelines.tables.writer import Writer
from statestore.errors import InvalidInput, RollforwardError
from statestore.runtime import logs

_QUIET_S = 10.0
# Its folders are stored with the code, not as a variable.
_PYTHONPATH = "PYTHONPATH"
# Spark's errors for output that a query would have created by now, had it run.
_NO_OUTPUT_YET = (
    *("TABLE_OR_VIEW_NOT_FOUND", "PATH_NOT_FOUND", "UNABLE_TO_INFER_SCHEMA"),
    *("DELTA_SCHEMA_NOT_SET", "DELTA_PATH_DOES_NOT_EXIST", "DELTA_TABLE_NOT_FOUND", "DELTA_MISSING_DELTA_TABLE"),
)


class Inspector:
    """Runs a PySpark script once at deploy time, without reading any records, to discover its streaming queries.

    For a pipeline that exists already, `deployed` is its script's description and `stored` has its queries' stages.
    `work` is the folder for Spark's files, if not the usual one.
    """

    # False in a comparison, which stores nothing, and which rejects writes through the JVM by itself.
    _is_deploy = True
    _context_class = ScriptContext

    def __init__(
        self,
        request: Request,
        settings: Settings,
        jars: Callable[[Packages], Sequence[Path]],
        deployed: Script | None,
        stored: Mapping[str, Sequence[Stage]],
        importing: Importing | None = None,
        work: Path | None = None,
    ) -> None:
        self._import = ScriptImport(request, settings, deployed, stored, importing or Importing())
        self._request, self._settings, self._deployed, self._stored = request, settings, deployed, stored
        self._environment = {**os.environ, **request.variables}
        # Empty if neither the command nor the pipeline names one.
        self._zone = request.variables.get(TZ) or (deployed.time_zone if deployed else "")
        self._machine_zone = local_zone()
        # The value of TZ with which the script begins, and that value and the zone when it first creates a context.
        self._given_tz: str | None = None
        self._jvm_tz: str | None = None
        self._jvm_zone = ""
        self.work = work or spark_folder(settings.home, request.pipeline)
        self._secrets, self._queries = variables.Secrets(), Queries(self._pause)
        self._notices: list[str] = []
        self._option_notices = list(request.notices)
        self._reads, self._deletions = VariableReads(self._environment), self._new_deletions()
        journal = CheckJournal(settings.home, request.pipeline, self._secrets.masked)
        self.creations = Creations(
            self._deletions, journal if self._is_deploy else None, keeps_empty=not request.is_dry_run
        )
        self._context = self._context_class(
            *(settings, request.pipeline, self.work, self._secrets),
            jars=jars,
            archives=lambda: program.unpack(self._collect(), self.work / "code"),
            variables=lambda: self._variables(self._collect()),
            notice=self._option_notices.append,
            options=request.options,
            is_deploy=True,
            on_created=lambda _context: self._note_zone(),
        )
        self._paused, self._lock = threading.Event(), threading.RLock()
        self._planned: list[PlannedQuery] = []
        self._frames: list[DataFrame] = []
        self._steps: dict[str, str] = {}
        self._obstacles: dict[str, str] = {}
        self._unsafe: dict[str, str] = {}
        self._cores = 0
        self._has_late_start = self._has_failed = False
        self._at_last_start: ProcessState | None = None
        self._rejected: RollforwardError | None = None
        self._first: tuple[Bundle, Script, Planner] | None = None
        self._files = ProjectFiles(request, deployed, settings.home, self.work)

    def run(self) -> Inspection:
        """Run the PySpark script until it has started its streaming queries and waits, and return what to deploy.

        Afterwards, remove what it has created. Raises `ScriptFailed`, `InvalidInput` and `InvalidConfig`.
        """
        if not self._is_deploy:
            return self._examine()
        with closing(Registry(self._settings.metastore)) as registry:
            self._deletions.datasets.add_deployed(used_locations(registry.pipelines()))
        try:
            found = self._examine()
        except BaseException:
            self.take_back()
            raise
        remains = self._remove_created()
        kept = tuple(map(self._secrets.masked, self.creations.kept()))
        return replace(found, notices=(*found.notices, *remains_notices(remains)), remains=remains, kept=kept)

    @property
    def secrets(self) -> variables.Secrets:
        """Those that the script is known to hold."""
        return self._secrets

    def _new_deletions(self) -> Deletions:
        return Deletions()

    def take_back(self) -> None:
        """Remove all that the script has created, and warn of what remains. Another thread may be in `run`."""
        self.creations.keeps_empty = False
        for notice in remains_notices(self._remove_created()):
            logs.write_text(f"warning: {notice}\n")

    def live_queries(self) -> dict[str, tuple[DataFrame, PlannedQuery]]:
        """After the `run` for a revert, its queries. There are none unless all is as it was when the last one started."""
        if self._has_failed or self.creations.has_any or any(is_stopped(each.sparkSession) for each in self._frames):
            return {}
        if self._at_last_start is None or not self._at_last_start.still_holds():
            return {}
        started = zip(self._frames, self._planned, strict=True)
        return {planned.record.name: (frame, planned) for frame, planned in started}

    def _remove_created(self) -> tuple[str, ...]:
        return tuple(map(self._secrets.masked, self.creations.remove()))

    def _examine(self) -> Inspection:
        host = Host(self._main, self._queries, self._secrets)
        host.start()
        while not self._paused.wait(0.05) and not host.is_waiting(_QUIET_S):
            pass
        with self._lock:
            self._paused.set()
        error = host.error
        self._has_failed = error is not None
        if self._rejected is not None:
            # Even if the script has caught it. A skipped write to Kafka might have created a missing topic.
            is_of_topic = self._deletions.has_skipped(f"topic {self._rejected.fields.get('topic')}")
            raise self._deletions.explained(self._rejected, self._secrets.masked) if is_of_topic else self._rejected
        if isinstance(error, ModuleNotFoundError) and self._context.line_error is not None:
            raise self._context.line_error
        if self._planned and isinstance(error, AnalysisException) and any(map(str(error).__contains__, _NO_OUTPUT_YET)):
            summary = self._secrets.masked(str(error).splitlines()[0][:200])
            self._notices.append(f"the script seems to read its own output, so its rest was not checked: {summary}")
        elif (failure := host.failure()) is not None:
            # A module with one of our names shows up as an ImportError. This raises the real reason.
            self._collect()
            raise self._deletions.explained(failure, self._secrets.masked)
        if self._first is None or not self._planned:
            no_query = InvalidInput(
                "the script started no streaming query",
                file=self._request.script,
                hint="it must call writeStream.start() or toTable(); its output is above",
            )
            raise self._deletions.explained(no_query, self._secrets.masked)
        # An earlier release may have accepted what a revert brings back.
        if error is None and self._request.stored is None:
            self._require_named_queries()
        started = list(zip(self._frames, self._planned, strict=False))
        require_intended_starts(started, self._request, self._settings, self._secrets)
        self._notices += require_used(self._request.time_columns, self._planned)
        self._notices += require_declared(self._first[1], [each.record for each in self._planned])
        self._notices += table_notices([each.record for each in self._planned], self._deployed)
        try:
            imports = self._import.run(script_sets_tz=self._jvm_tz != self._given_tz)
        except InvalidInput as rejected:
            raise masked_error(rejected, self._secrets) from None
        self._notices += self._import.notices
        bundle, script, _ = self._first
        values = self._variables(bundle)
        script = replace(script, queries=tuple(each.record for each in self._planned), variables=tuple(sorted(values)))
        stages = tuple(stage for each in self._planned for stage in each.stages)
        notices = [
            *self._option_notices,
            *self._notices,
            *self._files.unstored_notices(bundle),
            *self._reads.notices(values),
        ]
        notices += self._deletions.notices("deploy" if self._is_deploy else "compare", self._secrets.masked)
        # A cluster's executors may not have registered yet.
        cores = spark_cores(self._settings, None) or self._cores
        if script.tasks == Settings.model_fields["tasks"].default:
            notices += idle_core_notices(stages, cores)
        return Inspection(
            *(script, stages, bundle.packed(), values, tuple(notices)),
            *(self._steps, imports, self._obstacles, self._unsafe),
        )

    def _require_named_queries(self) -> None:
        """Raise `InvalidInput` if an option names a query that the script has not started, and cannot start later."""
        earlier = self._deployed.queries if self._deployed and not self._request.replaces else ()
        queries = [*earlier, *(each.record for each in self._planned)]
        if (unknown := unknown_queries(self._request, queries)) and not self._later_start():
            names = ", ".join(dict.fromkeys(query.query_name or query.name for query in queries))
            raise InvalidInput("the script has no such query", given=", ".join(unknown), hint=f"choose from: {names}")

    def _later_start(self) -> str:
        """Where or why the paused script may start another query; empty if it cannot."""
        threads = [frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident()]
        sources = {name: data for name, data in self._collect().contents.items() if name.endswith(".py")}
        queries_end = any(query.record.is_bounded for query in self._queries.all().values())
        later = later_start(threads, sources, queries_end=queries_end)
        return "it has done so meanwhile" if self._has_late_start else later

    def _main(self) -> None:
        request = self._request
        use_zone(self._zone)
        os.environ.update({name: value for name, value in request.variables.items() if name != _PYTHONPATH})
        self._given_tz = os.environ.get(TZ)
        self._notices += self._files.extend_import_path()
        bundle = self._collect()
        self._secrets.learn(self._variables(bundle))
        folder = self.work / "code"
        script = program.enter(bundle, folder, program.unpack(bundle, folder)[1:])
        self._context.add_line_packages()
        intercept_process(self._context, self._queries)
        intercept_queries(self._queries, self._start, self._secrets.learn)
        check_batch_writes(self._settings)
        redirect_writes(None if self._deployed is None else self._deployed.cloning)
        sleep = time.sleep

        # Under the same name, so that a UDF that has imported it is pickled with a reference and not with this object.
        @wraps(sleep)
        def pause_or_sleep(seconds: float) -> None:
            if self._planned and threading.current_thread().name == "script" and self._is_user_code():
                self._pause()
            sleep(seconds)

        time.sleep = pause_or_sleep  # type: ignore[assignment]
        self._files.watch()
        self._reads.watch()
        self._deletions.guard_python()
        self._guard_jvm()
        program.run_main(bundle, script)

    def _guard_jvm(self) -> None:
        if self._is_deploy:
            guard_jvm(self._deletions, self.creations)

    def _variables(self, bundle: Bundle) -> dict[str, str]:
        """The environment variables to save with a deployed script.

        They are those that it reads, that `--env` names, or that an earlier deploy saved.
        """
        named = {*self._request.variables.keys() - {_PYTHONPATH}, *(self._deployed.variables if self._deployed else ())}
        found = {name: value for name, value in self._environment.items() if name in named}
        values = self._reads.found(bundle) | found
        self._secrets.learn(values)
        temporary = variables.temporary_credentials(self._environment) - self._request.variables.keys()
        if left_out := ", ".join(sorted(temporary & values.keys())):
            self._notices.append(
                f"the temporary credentials in {left_out} are not saved, so the driver needs its own; --env saves them"
            )
        values = {name: value for name, value in values.items() if name not in temporary}
        # This shell's zone must not become that of a deployed pipeline.
        if self._zone and TZ in values:
            values[TZ] = self._zone
        elif self._deployed is not None and TZ not in named:
            values.pop(TZ, None)
        return values

    def _is_user_code(self) -> bool:
        """Whether the code two stack frames up is the user's, as opposed to an installed library or Rollforward."""
        frame = sys._getframe(2)
        is_ours = frame.f_globals.get("__name__", "").startswith(("pipelines.", "statestore.", "infra.", "ops."))
        return not is_ours and not is_installed(Path(frame.f_code.co_filename))

    def _pause(self) -> None:
        """Block the script's thread forever, so that not even its `finally` blocks run."""
        self._paused.set()
        threading.Event().wait()

    def _collect(self) -> Bundle:
        return self._files.collect(self._context.files)

    def _start(self, frame: DataFrame, writer: Writer, _native: DataStreamWriter) -> LiveQuery:
        with self._lock:
            self._has_late_start |= self._paused.is_set()
            if not self._paused.is_set():
                try:
                    return self._plan(frame, writer)
                except RollforwardError as error:
                    self._rejected = error
        self._pause()
        raise AssertionError

    def _plan(self, frame: DataFrame, writer: Writer) -> LiveQuery:
        _, script, planner = self._first = self._first or self._describe()
        writer = redirected(script.cloning, frame.sparkSession, writer)
        require_package(frame.sparkSession, writer.format)
        planned = planner.plan(frame, writer, self._queries)
        require_shared_query(frame, planned, self._request.pipeline, self._settings)
        self._notices += unshared_notices(frame, planned, self._request.pipeline, self._settings)
        if self._is_deploy and (planned.is_new or self._request.replaces or self._declares_backfills(script)):
            query = ScriptQuery(self._request.pipeline, script, self._settings, frame, planned)
            planned = with_backfill(query, self._secrets)
        if self._is_deploy:
            declaring = frame.sparkSession, script, planned.record, [each.record for each in self._planned]
            require_declarable(*declaring)
            if self._request.stored is None:
                self._notices += resolution_notices(*declaring)
            self._notices += require_restartable(frame.sparkSession, planned, self._deletions)
            self._notices += overwrite_notices(frame.sparkSession, planned, self._deletions)
            planned = self._judged(script, frame, self._with_locations(frame, planned))
            require_usable_checkpoint(frame, planned, self._request, self._settings, self._secrets, self._deletions)
            self._notices += temporary_notices(frame.sparkSession, planned, self._settings)
            self._notices += state_notices(frame, planned, script, self._settings)
            if not self._planned:
                given = {*self._context.asked, *self._settings.spark_conf}
                self._notices += delta_notices(frame.sparkSession, given, self._settings)
        self._import.add(script, frame, planned)
        self._frames.append(frame)
        self._planned.append(planned)
        self._cores = frame.sparkSession.sparkContext.defaultParallelism
        if planned.compiled is not None:
            self._steps[planned.record.name] = engine_steps(planned.compiled, frame, writer)
            self._obstacles[planned.record.name] = why_not_exportable(frame.sparkSession, planned.compiled, writer)
        elif planned.record.steps:
            self._steps[planned.record.name] = planned.record.steps
        self._notices += planned.notices
        servers = [options.get(SERVERS, "") for options in (*kafka_sources(frame), writer.options)]
        unreachable = unreachable_notices(planned.record.name, servers, self._settings)
        self._notices += [notice.masked(self._secrets.masked) for notice in unreachable]
        self._notices += self._kafka_advice(frame, writer)
        if frame.sparkSession.conf.get(ANSI, None) is None and (ansi := ansi_notice(self._context.asked)):
            self._option_notices.append(ansi)
        live = LiveQuery(self._queries, planned.record, writer.query_name, planned.record.name)
        self._queries.add(live)
        if self._request.is_rewound:
            self._at_last_start = ProcessState([each.sparkSession for each in self._frames])
        return live

    def _declares_backfills(self, script: Script) -> bool:
        before = self._deployed or script
        has_changed = (before.idempotent, before.destinations) != (script.idempotent, script.destinations)
        return has_changed or bool(self._request.time_columns)

    def _judged(self, script: Script, frame: DataFrame, planned: PlannedQuery) -> PlannedQuery:
        """The query with what a rewind will find. A record of an earlier release lacks that."""
        record, writer = planned.record, planned.writer
        key = ScriptQuery(self._request.pipeline, script, self._settings, frame, planned).upsert_key
        if key is not None and is_callback(writer) and (objection := objection_to(writer.function, frame, Calls())):
            self._unsafe[record.name] = self._secrets.masked(objection.reason)
        if record.verdict is None:
            record = with_lineage(record, frame, writer, self._settings, self._secrets.masked, script)
        record = with_key_shape(record, frame, writer, self._settings, script.code, key)
        return replace(planned, record=with_earlier_listings(record, self._deployed))

    def _with_locations(self, frame: DataFrame, planned: PlannedQuery) -> PlannedQuery:
        refs = absolute_refs(frame.sparkSession, planned, self._request.pipeline, self._settings)
        # The default is below this machine's home, and must not make a deploy from another one a change.
        if refs.has_default_checkpoint and planned.record.declared.has_default_checkpoint:
            refs = replace(refs, checkpoint=planned.record.declared.checkpoint)
        refs = refs.masked(self._secrets.masked)
        record = replace(planned.record, locations=refs.texts(planned.record.state), location_refs=refs.to_json())
        starts_afresh = discards_checkpoint(frame.sparkSession, planned, self._deletions)
        return replace(planned, record=replace(record, starts_afresh=starts_afresh))

    def _kafka_advice(self, frame: DataFrame, writer: Writer) -> list[str]:
        """The service's settings for the Java truststores and logins of a query."""
        java_options = frame.sparkSession.conf.get(JAVA_OPTIONS, None) or ""
        found = (equivalent_settings(options, java_options) for options in (*kafka_sources(frame), writer.options))
        return [self._secrets.masked(advice) for advice in found if advice]

    def _describe(self) -> tuple[Bundle, Script, Planner]:
        """Collect the PySpark script's files and settings for deployment, and create the planner for its queries.

        This runs when the script starts its first query, once its imports and Spark session are set up.
        """
        request = self._request
        bundle = replace(self._collect(), repositories=labelled_urls(self._context.packages))
        script = Script(
            file=request.script.name,
            code=bundle.fingerprint,
            files=bundle.names,
            variables=tuple(sorted(self._variables(bundle))),
            packages=with_labels(self._context.packages),
            tasks=self._settings.tasks,
            require=request.require,
            start_from=request.start_from,
            deterministic=request.deterministic,
            time_zone=self._time_zone(),
            on_error=request.on_error,
        )
        if (deployed := self._deployed) is not None and request.replaces:
            # An earlier release has stored the repositories' URLs, which alone makes no new revision.
            packages = without_added_excludes(with_labels(deployed.packages), script.packages)
            if (deployed.code, packages) == (script.code, script.packages):
                script = replace(script, packages=deployed.packages)
            script = replace(
                script,
                tasks=deployed.tasks,
                cloning=deployed.cloning,
                queries=deployed.queries,
                first_checkpoints=deployed.first_checkpoints,
                require=request.require or deployed.require,
                start_from=request.start_from or deployed.start_from,
                deterministic=request.deterministic or deployed.deterministic,
            )
        elif deployed is not None:
            packages = without_added_excludes(with_labels(deployed.packages), script.packages)
            if without_included(packages) == script.packages:
                script = replace(script, packages=deployed.packages)
            require_same_code(request.pipeline, deployed.to_json(), script.to_json())
            if request.on_error not in (DEFAULT_ON_ERROR, deployed.on_error):
                raise InvalidInput(
                    "the pipeline is deployed with another --on-error", hint="add --replace to change it"
                )
            script = replace(deployed, variables=script.variables, require=request.require or deployed.require)
        before = deployed or script
        script = replace(
            script,
            time_columns=request.time_columns if request.time_columns or request.stored else before.time_columns,
            idempotent=before.idempotent if request.idempotent is None else request.idempotent,
            destinations=before.destinations if request.destinations is None else request.destinations,
            written_tables=before.written_tables if request.written_tables is None else request.written_tables,
            read_tables=before.read_tables if request.read_tables is None else request.read_tables,
        )
        if deployed is not None and not request.replaces:
            require_same_tables(deployed, script)
        planner = Planner(
            request.pipeline,
            script,
            self._stored,
            self._settings,
            self._secrets,
            replaces=request.replaces,
            imports=True,
            expects_checkpoints=bool(request.start_from),
            fresh=request.start_fresh,
            is_revert=bool(request.reverts_to),
        )
        return bundle, script, planner

    def _note_zone(self) -> None:
        """A JVM keeps the zone in which it was launched, whatever the script does to TZ afterwards."""
        if not self._jvm_zone:
            self._jvm_zone = local_zone()
            self._jvm_tz = os.environ.get(TZ)

    def _time_zone(self) -> str:
        """The zone to store, in which the script runs. Raises `InvalidInput` if only a replacement may change it."""
        zone = self._jvm_zone
        if self._deployed is None:
            return zone
        if not self._zone:
            # An earlier release deployed it, and only its driver knows the zone in which it has been running.
            return ""
        before = self._deployed.time_zone
        if before and zone != before and not self._request.replaces:
            hint = "use --replace to change it; stored keys and times are not converted"
            raise InvalidInput("the pipeline is deployed in another time zone", deployed=before, given=zone, hint=hint)
        if before and zone != before:
            self._notices.append(
                f"the time zone changes from {before} to {zone}; stored keys and times are not converted"
            )
        elif zone != self._machine_zone and TZ not in self._request.variables:
            self._notices.append(
                f"the pipeline keeps the time zone {zone}; to change it, use --replace --env {TZ}=ZONE"
            )
        return zone
