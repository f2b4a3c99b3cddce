"""Starts the queries of a script in its driver, and registers those that the deploy did not see."""

import os
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

import structlog
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming import DataStreamWriter

from pipelines.backfill.live import Backfill
from pipelines.backfill.scripts.service import ScriptBackfills
from pipelines.delivery.callback import GuardedCallback
from pipelines.delivery.guarantees import SeenWrite, is_callback
from pipelines.delivery.local_paths import is_shared
from pipelines.delivery.stage import DeliveryRunner
from pipelines.delivery.stock_query import stream_writer
from pipelines.delivery.writes.failed import FailedWrites
from pipelines.driver.batch_reports import BatchDone
from pipelines.driver.key_java import require_same_java
from pipelines.driver.query import QueryDriver, take_over
from pipelines.driver.services import Services
from pipelines.engine.runners import ProgramRunner, Runner
from pipelines.host.activity import working_for
from pipelines.host.processes import own_agent
from pipelines.metastore.agents import record_checkpoint
from pipelines.metastore.deploy import DeployedStage, deployed_chains
from pipelines.metastore.embedded import execute
from pipelines.metastore.pipeline_body import empty_body, revision_of
from pipelines.metastore.projection import AuthenticatedSnapshot
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.replacement import retired_stages
from pipelines.metastore.standing_warnings import UNDONE_VERSIONS, StandingWarnings
from pipelines.metastore.statement import Job, add_query
from pipelines.metastore.validate import deployed_body, find_body
from pipelines.script_runtime.arrow_batches.query import ArrowBatches
from pipelines.script_runtime.queries.delivery import delivered_mark, query_sink
from pipelines.script_runtime.queries.exported import require_not_continued
from pipelines.script_runtime.queries.function_tables import FunctionTables, findings_of, newest_mark
from pipelines.script_runtime.queries.function_targets import Findings
from pipelines.script_runtime.queries.lags import SparkLags
from pipelines.script_runtime.queries.live import LiveQuery, Queries
from pipelines.script_runtime.queries.locations import (
    absolute_refs,
    require_shared_query,
    spark_checkpoint,
)
from pipelines.script_runtime.queries.lost_checkpoints import LostCheckpoints
from pipelines.script_runtime.queries.old_rows import discard_rows_of_other_builds, query_build
from pipelines.script_runtime.queries.redirects import redirected
from pipelines.script_runtime.queries.running import EngineQuery
from pipelines.script_runtime.queries.shared_checkpoints import SharedCheckpoints
from pipelines.script_runtime.queries.spark_points import SparkPoints, record_revision_without_points
from pipelines.script_runtime.queries.spark_runs import SparkRuns
from pipelines.script_runtime.queries.undone_versions import UndoneVersions
from pipelines.script_runtime.queries.unfinished import find_unfinished
from pipelines.script_runtime.queries.writes import WriteReports
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.fingerprint import query_fingerprint
from pipelines.scripts.compiler.catalyst.float_keys import has_float_text_keys
from pipelines.scripts.compiler.catalyst.sources import has_state
from pipelines.scripts.compiler.fresh_start import fresh_folder
from pipelines.scripts.compiler.latest import Ends, engine_starts
from pipelines.scripts.compiler.lineage import with_lineage
from pipelines.scripts.compiler.planner import PlannedQuery, Planner
from pipelines.scripts.compiler.static_listings import with_listings
from pipelines.scripts.compiler.topic_changes import accepts_loss
from pipelines.scripts.compiler.tuning import new_state_partitions
from pipelines.scripts.deployment.declared_tables import tables_of
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.scripts.deployment.lineage import DeployedQuery
from pipelines.scripts.deployment.variables import Secrets, script_folder
from pipelines.spark.script_session import job_session
from pipelines.spark.session import SparkStart
from pipelines.spark.task_log import hide_task_failures
from pipelines.spark.tuning import with_state_partitions
from pipelines.tables.checkpoints import require_no_skipping
from pipelines.tables.formats import format_named
from pipelines.tables.open import open_sink
from pipelines.tables.stamping import NOTE_OPTION, with_stamp
from pipelines.tables.summary import SINK, Summaries
from pipelines.tables.writer import Writer
from pipelines.tables.written import function_tables, summaries_of
from statestore.errors import Unavailable, text_of
from statestore.failpoints import reach
from statestore.log.batch_log import QueryBuild

log = structlog.get_logger()


class ScriptSpark(SparkStart):
    """Gives every stage of a query a copy of the script's SparkSession as it was at `writeStream.start()`."""

    def stage_session(self) -> SparkSession:
        return job_session(self.session())


class Launcher:
    """Starts a PySpark script's streaming queries in the driver process.

    `query_drivers` has one driver per running query. With `ignores_intervals`, queries ignore their trigger intervals.
    """

    def __init__(
        self,
        row: PipelineDefinition,
        script: Script,
        registry: Registry,
        services: Services,
        queries: Queries,
        secrets: Secrets,
        query_drivers: list[QueryDriver],
        on_batch: Callable[[BatchDone], None],
        *,
        ignores_intervals: bool,
    ) -> None:
        self._row, self._script, self._registry, self._services = row, script, registry, services
        self._queries, self._secrets, self._query_drivers, self._on_batch = queries, secrets, query_drivers, on_batch
        self._settings, self._ignores_intervals = services.settings, ignores_intervals
        self._deployed = deployed_chains(row)
        stored = {name: [each.stage for each in stages] for name, stages in self._deployed.items()}
        with registry.engine.connect() as connection:
            retired = retired_stages(find_body(AuthenticatedSnapshot(connection), row.name) or empty_body())
        # After a replacement, `start_from` may be older than the queries that deploy has not seen.
        self._planner = Planner(
            row.name, script, retired | stored, self._settings, secrets, expects_checkpoints=row.revision == 1
        )
        self.backfills = ScriptBackfills(row, script, registry, self._settings, secrets)
        if services.tables is not None:
            self.backfills.on_done = partial(services.tables.changed, is_urgent=True)
        self.writes = WriteReports(row.name, script, self._settings)
        self._runs = SparkRuns(queries, secrets, on_batch, ignores_intervals)
        self.reports_writes = True
        self.failed_writes: dict[str, FailedWrites] = {}
        self.spark_points: dict[str, SparkPoints] = {}
        self.lags = SparkLags(row, registry, self._settings)
        self.checkpoints = LostCheckpoints(row, script, registry, self._settings, secrets)
        self._shared = SharedCheckpoints(row.name, registry, secrets)
        self._has_stages = {*retired, *stored}
        # The names of the environment variables on which the script's queries may depend.
        self.variables = set(script.variables)
        # The queries on Spark's own engine whose checkpoints are on this machine only.
        self._local: set[str] = set()
        # The queries that the deploy saw and that have not started yet, in order.
        self._expected = dict.fromkeys(query.name for query in script.queries if query.locations)
        # The known queries of which the metastore cannot tell yet whether this revision starts them.
        self._unconfirmed = {query.name for query in script.queries} - {
            *self._expected,
            *row.revisions[-1].unseen_queries,
        }
        self._has_batches, self._has_waited = bool(registry.newest_batches(row.name)), False
        # A pipeline that is dropped and deployed again must not get the old one's query ids.
        self._deployment = f"{row.deployed_at * 1000:.0f}"

    def plan(self, frame: DataFrame, writer: Writer) -> PlannedQuery:
        """Plan a script's streaming query, for Rollforward's engine or else for Spark's. Nothing is registered."""
        writer = redirected(self._script.cloning, frame.sparkSession, writer)
        with self._planner.lock:
            self._planner.latest.ends = self._shared_latest()
            planned = self._planner.plan(frame, writer, self._queries)
        require_shared_query(frame, planned, self._row.name, self._settings)
        owner = f"{self._row.name}/{planned.record.name}"
        return replace(planned, writer=with_stamp(frame.sparkSession, planned.writer, owner, self._row.revision))

    def start(self, frame: DataFrame, writer: Writer, native: DataStreamWriter) -> LiveQuery:
        """Plan, register and start a query, when the script calls `writeStream.start()`."""
        with self._planner.lock:
            return self.run(frame, self.plan(frame, writer), native)

    def run(self, frame: DataFrame, planned: PlannedQuery, native: DataStreamWriter) -> LiveQuery:
        """Register the query if it is new, and start it."""
        self._queries.require_open()
        for notice in planned.notices:
            log.warning(str(notice))
        self._check_location(frame.sparkSession, planned)
        if planned.is_new:
            self._register(planned := self.backfills.recorded(frame, planned))
            if planned.compiled is None:
                self._shared.check(frame.sparkSession, planned, has_just_registered=True)
        if has_float_text_keys(frame):
            require_same_java(self._settings, self._registry, self._row.name, planned.record.name)
        self.backfills.finish_exchange(frame, planned)
        record = self._with_lineage(frame, planned)
        planned = replace(planned, record=record)
        if self.reports_writes:
            self._report_locations(frame, planned)
            self.writes.report_differences(record)
            self.writes.report_rewind_obstacle(record)
            if record.name in self._unconfirmed:
                self._unconfirmed.remove(record.name)
                self.writes.report_start(record.name)
        log.info("starting query", query=record.name, engine=record.engine, guarantee=record.guarantee)
        self._follow_tables(frame.sparkSession, planned)
        query = self._on_spark(frame, planned, native) if planned.compiled is None else self._on_engine(frame, planned)
        self.backfills.find_start(frame, planned, lambda: query.isActive)
        if planned.compiled is None:
            self.lags.add(query, frame.sparkSession)
        if planned.writer.table is not None:
            # The start may have created the table, at a location that its catalog chose.
            self._with_lineage(frame, planned)
        return query

    def _check_location(self, session: SparkSession, planned: PlannedQuery) -> None:
        """Raise `InvalidInput` if the query's checkpoint location is another pipeline's, or has changed on the engine."""
        # The engine reads the location only for a new query.
        if planned.compiled is None or (planned.is_new and planned.record.name not in self._has_stages):
            self._shared.check(session, planned)
        if planned.compiled is not None:
            self.checkpoints.check_on_engine(session, planned)

    def _with_lineage(self, frame: DataFrame, planned: PlannedQuery) -> QueryRecord:
        """The query's record with what it reads and writes in this run, which is also reported to the metastore."""
        record = with_lineage(planned.record, frame, planned.writer, self._settings, self._secrets.masked, self._script)
        record = with_listings(record, frame, self._settings, planned.writer.function)
        if self.reports_writes:
            self.writes.report_lineage(record)
        return record

    def _follow_tables(self, session: SparkSession, planned: PlannedQuery) -> None:
        """Have the summaries of the query's tables stored, if it may write any that have a log."""
        record, writer = planned.record, planned.writer
        may_have_log = is_callback(writer) or writer.table is not None or format_named(writer.format).log
        if self._services.tables is None or not (may_have_log and self.reports_writes):
            return
        own, declared = job_session(session), tables_of(self._script.written_tables, record, self._script.queries)

        def read(before: Summaries) -> Summaries:
            if is_callback(writer):
                return summaries_of(own, function_tables(own, declared, self.writes.written(record.name)), before)
            with jvm.active(own):
                return summaries_of(own, {SINK: open_sink(own, writer)}, before)

        self._services.tables.follow(record.name, read)

    def _finish_tables(self, query: str) -> None:
        if self._services.tables is not None:
            self._services.tables.finish(query)

    def _report_locations(self, frame: DataFrame, planned: PlannedQuery) -> None:
        refs = absolute_refs(frame.sparkSession, planned, self._row.name, self._settings).masked(self._secrets.masked)
        self.writes.report_in_use(planned.record.name, refs, planned.record.state)
        if planned.record.locations:
            self._expected.pop(planned.record.name, None)
        elif self._expected and not planned.writer.query_name and not self._has_waited:
            # With another sink and checkpoint, an unnamed query counts as new. It runs in place of the next deployed one.
            replaced = next(iter(self._expected))
            del self._expected[replaced]
            self.writes.report_in_use(replaced, refs, planned.record.state)

    def finish_batch(self, session: SparkSession, planned: PlannedQuery, stages: int) -> None:
        """Finish the batch that a query left unfinished, by running only the query's first `stages` stages.

        If those include the sink's stage, also finish the Structured Streaming trigger that the batch belongs to.
        """
        with closing(self._query_driver(session, planned, self._on_batch, stages)) as query_driver:
            if query_driver.stages[-1].batch_runner.is_sink:
                query_driver.launch(once=True)
                query_driver.join()
                if query_driver.error is not None:
                    raise query_driver.error
            else:
                take_over([query_driver])

    def _shared_latest(self) -> Ends:
        """The offsets that `startingOffsets=latest` meant for the running queries, for a new query to start at too.

        They are for a query that was not discovered at deploy. The result is empty once a batch has run, or the script
        has waited for a query.
        """
        if self._has_batches or self._has_waited:
            return {}
        return dict(pair for query in self._queries.active() for pair in query.record.latest_offsets or ())

    def waits(self) -> None:
        """Record that the script is about to wait for a query."""
        self._has_waited = True
        self.checkpoints.deletions.waits()

    def _register(self, planned: PlannedQuery) -> None:
        script = replace(
            self._script, queries=(planned.record,), first_checkpoints=self._planner.names.first_checkpoints
        )
        job = Job(script.to_json(), planned.stages)
        reach("script.before-register")
        execute(add_query(self._row.name, job), self._settings)
        reach("script.registered")
        # Another driver may have registered it first, with other starting offsets.
        self._deployed = deployed_chains(self._registry.pipeline(self._row.name))
        self._planner.remember(planned.record, [each.stage for each in self._deployed.get(planned.record.name, [])])
        self._require_no_earlier_batch(planned.record.name)

    def _require_no_earlier_batch(self, query: str) -> None:
        """Raise `Unavailable` if an earlier version of the script has an unfinished batch of this query.

        That happens if a later version had removed the query. Such a batch can be finished only while a driver starts.
        """
        with self._registry.engine.connect() as connection:
            body = deployed_body(AuthenticatedSnapshot(connection), self._row.name)
        if find_unfinished(self._row, body, self._settings, only=query):
            hint = "start the pipeline again; it does so by itself"
            raise Unavailable("the previous version has to finish a batch of the query first", query=query, hint=hint)

    def _query_driver(
        self,
        session: SparkSession,
        planned: PlannedQuery,
        on_done: Callable[[BatchDone], None],
        count: int | None = None,
        backfill: Backfill | None = None,
    ) -> QueryDriver:
        """Build the object that runs the query's stages in order, or only its first `count` stages."""
        name, compiled = planned.record.name, planned.compiled
        assert compiled is not None
        deployed = self._deployed[name][:count]
        stages: list[tuple[DeployedStage, Runner | None]] = [
            (each, ProgramRunner(each.stage, program))
            for each, (_, program) in zip(deployed, compiled.stages, strict=False)
        ]
        if compiled.delivered is not None and len(deployed) > len(stages):
            tables = self._function_tables(planned, session)
            options = {"uses_arrow": self._settings.script_arrow, **self._guarding(planned, tables)}
            sink = query_sink(session, planned, lambda: query_driver.stages[0].newest, **options)
            sink.open()
            mark = partial(delivered_mark, job_session(session), planned.writer, deployed[-1], self._settings, tables)
            stages.append((deployed[-1], DeliveryRunner(deployed[-1].stage, sink, mark, deployed[-1].generation)))
        settings = self._settings.model_copy(
            update={"accept_loss": accepts_loss(compiled) or self._settings.accept_loss}
        )
        frozen = job_session(session)
        services = replace(self._services, settings=settings, spark=ScriptSpark(lambda: frozen))
        query_driver: QueryDriver = (
            QueryDriver(stages, services, on_done)
            if backfill is None
            else QueryDriver(stages, services, on_done, self.backfills.requests(name), backfill=backfill)
        )
        return query_driver

    def _on_engine(self, frame: DataFrame, planned: PlannedQuery) -> LiveQuery:
        name, writer = planned.record.name, planned.writer
        require_not_continued(frame.sparkSession, planned, self._row.name, self._script)
        self.checkpoints.start_on_engine(frame.sparkSession, planned, self._deployed[name][0])
        build = self._discard_old_rows(frame, self._deployed[name])
        identity = f"{self._row.name}/{self._deployment}/{name}{fresh_folder(planned.record)}"
        query = EngineQuery(self._queries, planned, frame.sparkSession, identity, self._on_batch)
        backfill = self.backfills.on_engine(
            frame, planned, self._deployed[name][-1], lambda: query_driver.require_newest()
        )
        query_driver: QueryDriver = self._query_driver(frame.sparkSession, planned, query.batch_done, backfill=backfill)
        query_driver.stages[0].build = build
        self._query_drivers.append(query_driver)

        def close() -> None:
            self._query_drivers.remove(query_driver)
            try:
                query_driver.close()
            except Exception as error:
                log.warning("could not close the query", query=name, error=self._secrets.masked(text_of(error)))
            self._finish_tables(name)

        mode = {"until_end": "availableNow" in writer.trigger, "once": "once" in writer.trigger}
        query.run(query_driver, close, self._secrets, **mode, triggered=not self._ignores_intervals)
        return query

    def _discard_old_rows(self, frame: DataFrame, chain: list[DeployedStage]) -> QueryBuild | None:
        """Roll back undelivered rows of another build of the query, and return this one. One stage has no such rows."""
        if len(chain) == 1:
            return None
        variables = {name: os.environ.get(name) for name in self.variables}
        build = query_build(chain[0], self._row.revision, query_fingerprint(frame), variables)
        with self._registry.engine.connect() as connection:
            body = deployed_body(AuthenticatedSnapshot(connection), self._row.name)
        # An earlier version runs only to finish its own batches.
        if revision_of(body) == self._row.revision:
            discard_rows_of_other_builds(chain, body, build, self._settings)
        return build

    def _on_spark(self, frame: DataFrame, planned: PlannedQuery, native: DataStreamWriter) -> LiveQuery:
        name, writer, session = planned.record.name, planned.writer, frame.sparkSession
        cloning, latest = self._script.cloning, self._planner.latest
        start = next((each for each in cloning.starts if each.query == name), None) if cloning else None
        pinned = (
            latest.continued(frame, dict(start.ends))
            if start
            else latest.pinned(frame, self._first_offsets(planned.record))
        )
        location, undone = spark_checkpoint(session, planned, self._row, self._settings), None
        if location is not None:
            undone = UndoneVersions(name, frame, location)
            self.checkpoints.check(frame, planned, location)
            require_no_skipping(session, writer, location)
            pinned = undone.without_limits(pinned)
        # In a clone, the script's own writer has the original's destination.
        if pinned is not frame or cloning is not None:
            native = stream_writer(pinned, writer)
            if writer.trigger:
                native.trigger(**writer.trigger)
        if location is not None:
            native.option("checkpointLocation", location)
        if writer.stamp:
            native.option(NOTE_OPTION, writer.stamp)
        open_sink(session, writer).before_stream()
        tables = self._function_tables(planned, session)
        points = None if location is None else self._begin_points(frame, planned, location, tables)
        if own_agent():
            self._record_checkpoint(name, location)
        callback = GuardedCallback(writer.function, **self._guarding(planned, tables)) if is_callback(writer) else None
        arrow = ArrowBatches(name, frame, writer, self._settings, self._secrets.masked)
        if callback is not None:
            native.foreachBatch(working_for(name)(arrow.checked(callback)))
        if self._ignores_intervals and "processingTime" in writer.trigger:
            native.trigger(processingTime="0 seconds")
        hide_task_failures()
        partitions = new_state_partitions(frame, location, self._script.tasks, self._settings)
        if partitions is not None:
            log.info("the query's new checkpoint is sized to Spark's cores", query=name, state_partitions=partitions)
        if location is not None and undone is not None:
            with with_state_partitions(session, partitions):
                undone.cross(partial(self._runs.start_once, pinned, planned, location, callback))
            if planned.record.tables:
                self.writes.report_later(
                    partial(StandingWarnings(self._registry.engine).end, self._row.name, name, UNDONE_VERSIONS)
                )
        with (
            arrow.starting(location or f"file:{script_folder(self._settings.home, self._row.name).absolute()}"),
            with_state_partitions(session, partitions),
        ):
            query = self._runs.start(session, planned, native)
        if location is not None:
            self.checkpoints.started(session, planned, location, query.id)

        def close() -> None:
            if callback is not None:
                callback.close()
            arrow.ended()
            if points is not None:
                points.close()
            self.checkpoints.ended(session, name)
            self._finish_tables(name)

        query.run(self._on_batch, close)
        if points is not None:
            points.follow(lambda: query.activity.finished_batch)
        self.backfills.on_spark(frame, planned, query.id, query.execution, lambda: query.isActive)
        return query

    def _begin_points(
        self, frame: DataFrame, planned: PlannedQuery, location: str, tables: FunctionTables | None
    ) -> SparkPoints | None:
        """Record that a query on Spark is about to start. Returns what takes its restore points, if it gets any."""
        name, points = planned.record.name, None
        # The copies of a state that every run discards would only pile up.
        if not planned.record.rewind_obstacle and (self.checkpoints.keeps(name) or not has_state(jvm.analyzed(frame))):
            points = SparkPoints(
                self._row, frame, planned, location, self._settings, self._secrets.masked, self._is_held, tables
            )
            self.spark_points[name] = points
            points.before_start()
        else:
            record_revision_without_points(frame.sparkSession, self._row, location)
        start_id = self.checkpoints.record_start(frame.sparkSession, planned)
        if points is not None:
            points.start_id = start_id
        return points

    def _is_held(self) -> bool:
        """Whether a rewind has begun, which needs the points that it has checked."""
        return self._registry.pipeline(self._row.name).rewind is not None

    def _record_checkpoint(self, query: str, location: str | None) -> None:
        """Record whether the query's checkpoint, if it has one, allows another agent to take the pipeline over."""
        is_portable = location is None or is_shared(location, self._settings)
        record_checkpoint(self._registry.engine, self._row.name, query, is_portable=is_portable)
        self._local = self._local - {query} if is_portable else self._local | {query}

    def is_unfenced(self) -> bool:
        """Whether Spark runs a query as written, which Kafka does not fence, while another agent could take over."""
        return not self._local and any(query.record.engine == SPARK for query in self._queries.active())

    def _first_offsets(self, record: QueryRecord) -> Ends:
        """The offsets that `startingOffsets=latest` stands for in a query that Spark's own streaming engine runs.

        Empty once the query has run a batch: Spark then chooses, as it does without Rollforward.
        """
        has_reports = bool(self._registry.last_batches(self._row.name, record.name, limit=1))
        if has_reports and not self.lags.awaits_fresh_start(record):
            return {}
        if record.latest_offsets is not None:
            return dict(record.latest_offsets)
        return (
            {}
            if self._has_batches
            else engine_starts(query_driver[0].stage for query_driver in self._deployed.values())
        )

    def _function_tables(self, planned: PlannedQuery, session: SparkSession) -> FunctionTables | None:
        """What follows the tables of the query's function; None if it has another sink."""
        if not is_callback(planned.writer):
            return None
        record = planned.record
        declared = tables_of(self._script.written_tables, record, self._script.queries)
        findings = Findings(self.writes)
        if self.reports_writes:
            findings = findings_of(self._row, record, self._registry, self.writes)
        query = DeployedQuery(self._row.name, record)
        last_mark = partial(newest_mark, query, self._registry, self._settings)
        masked, retention_s = self._secrets.masked, self._settings.snapshot_retention_s
        return FunctionTables(session, query, self._row.revision, declared, masked, findings, last_mark, retention_s)

    def _guarding(self, planned: PlannedQuery, tables: FunctionTables | None) -> dict[str, Any]:
        query, is_followed = planned.record.name, self.reports_writes and is_callback(planned.writer)

        def on_write(seen: SeenWrite) -> None:
            if self.reports_writes:
                self.writes.report(query, seen.to_json())
            if tables is not None and seen.ref is not None:
                tables.saw_write(seen.ref)

        return {
            "owner": f"{self._row.name}/{query}",
            "exactly_once": self._settings.exactly_once_writes,
            "kafka": self._settings.kafka_config(),
            "kafka_aliases": self._settings.kafka_aliases,
            "on_write": on_write,
            "scope": tables,
            "observer": self.backfills.follow_calls(planned, self.writes.report_calls) if is_followed else None,
            "failed_writes": self.failed_writes.setdefault(query, FailedWrites(query, self._secrets.masked)),
        }
