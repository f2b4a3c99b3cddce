"""Connects the backfills of a script's queries to the driver that runs them."""

import os
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, replace
from functools import partial

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.backfill.live import Backfill, LiveQuery, Request, Steps
from pipelines.backfill.requests import BackfillRequests
from pipelines.backfill.scripts.analysis import ScriptQuery, analysed, with_backfill
from pipelines.backfill.scripts.declarations import by_query, upsert_keys
from pipelines.backfill.scripts.first_time import first_times_s
from pipelines.backfill.scripts.live_calls import LiveCalls
from pipelines.backfill.scripts.on_spark import SparkBackfills
from pipelines.backfill.scripts.run import script_backfill
from pipelines.backfill.scripts.surroundings import Surroundings
from pipelines.checkpoint.files import query_ids
from pipelines.config.settings import Settings
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.data_starts import DataStarts, record_start
from pipelines.metastore.deploy import DeployedStage, deployed_chains
from pipelines.metastore.function_calls import Calls, FunctionHistory
from pipelines.metastore.pipeline_body import all_entries
from pipelines.metastore.projection import AuthenticatedSnapshot
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import UNSAFE_WRITE, StandingWarning, StandingWarnings
from pipelines.metastore.validate import deployed_body
from pipelines.plan.backfills import backfill_plans
from pipelines.plan.refs import SinkKind
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.planner import PlannedQuery, own_checkpoint
from pipelines.scripts.deployment.definition import BACKFILL_FIELDS, Script
from pipelines.scripts.deployment.lineage import database_writers
from pipelines.scripts.deployment.old_records import written_refs
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.background import run_in_background
from pipelines.spark.commands import unlisted
from pipelines.spark.hadoop import Folder
from pipelines.spark.script_session import job_session
from pipelines.spark.streams import Execution
from pipelines.tables.open import open_sink
from pipelines.tables.owner import identity_of
from pipelines.tables.stamping import stamping
from pipelines.tables.time_column import DAY_S
from statestore.errors import Fenced

log = structlog.get_logger()
_REPORT_WAIT_S = 10.0


class ScriptBackfills:
    """The backfills of one script's queries. The driver sets `is_requested`, which says whether a query has a request.

    `on_done` gets the name of a query whose backfill has ended.
    """

    def __init__(
        self, row: PipelineDefinition, script: Script, registry: Registry, settings: Settings, secrets: Secrets
    ) -> None:
        self.is_requested: Callable[[str], bool] = lambda _query: False
        self.on_done: Callable[[str], None] = lambda _query: None
        self._calls: dict[str, LiveCalls] = {}
        # The session in which each query was made.
        self._sessions: dict[str, SparkSession] = {}
        self._row, self._script, self._registry, self._settings, self._secrets = (
            row,
            script,
            registry,
            settings,
            secrets,
        )

    def recorded(self, frame: DataFrame, planned: PlannedQuery) -> PlannedQuery:
        """The planned query, with its backfill plan in its record."""
        script = self._declared()
        return with_backfill(ScriptQuery(self._row.name, script, self._settings, frame, planned), self._secrets)

    def follow_calls(self, planned: PlannedQuery, store: Callable[[str, Calls, float], None]) -> LiveCalls:
        """The observer of a query's function. `store` gets the query, its calls, and how long to wait for the metastore."""
        name, code = planned.record.name, self._script.code
        # A batch that ends before its finding is stored would let a kill hide that finding from a repair.
        declared = dict.fromkeys(upsert_keys(self._script.idempotent))
        is_declared = name in by_query(declared, (*self._script.queries, planned.record))

        def report(calls: Calls, rules_out_more: bool) -> None:
            store(name, calls, _REPORT_WAIT_S if is_declared and rules_out_more else 0.0)

        if name not in self._calls:
            history = self._history(name)
            self._calls[name] = LiveCalls(history.own(code), history.earlier(code), report, self._secrets.masked)
        self._calls[name].follow(planned.writer.function)
        return self._calls[name]

    def _history(self, query: str) -> FunctionHistory:
        with self._registry.engine.connect() as connection:
            return FunctionHistory.of(deployed_body(AuthenticatedSnapshot(connection), self._row.name), query)

    def finish_exchange(self, frame: DataFrame, planned: PlannedQuery) -> None:
        """Before a query starts: finish what a killed backfill has left in the log of its file sink."""
        open_sink(frame.sparkSession, planned.writer).tidy(self._settings.snapshot_retention_s)

    def requests(self, query: str) -> BackfillRequests:
        """The requests of a query."""
        rows, row = Recomputes(self._registry.engine), self._row
        return BackfillRequests(
            *(rows, row.name, query, lambda: self.is_requested(query), row.deployed_at, self._settings.kafka_config()),
            on_done=lambda: self.on_done(query),
        )

    def on_engine(
        self, frame: DataFrame, planned: PlannedQuery, last: DeployedStage, fence: Callable[[], None]
    ) -> Backfill:
        """The backfill function of a query on our engine, whose `last` stage is given. Its thread calls it between batches."""
        return partial(self._backfill, self._query(frame, planned), [_sink_identity(last)], nullcontext, fence)

    def on_spark(
        self,
        frame: DataFrame,
        planned: PlannedQuery,
        query_id: str,
        execution: Execution,
        is_active: Callable[[], bool],
    ) -> None:
        """Take the requests of a query that Spark runs, in the background."""
        query = self._query(frame, planned)
        identities = [identity_of(f"{query.pipeline}/{query.name}", query_id), query_id]
        backfill = partial(self._backfill, query, identities, execution.held, self._require_newest)
        backfills = SparkBackfills(
            query, execution, self.requests(query.name), backfill, self._require_newest, self._secrets.masked
        )

        def serve() -> None:
            # Otherwise its writes could be taken for those of another query's function.
            with unlisted(frame.sparkSession):
                backfills.serve(is_active)

        run_in_background(f"backfills-{query.name}", serve)

    def find_start(self, frame: DataFrame, planned: PlannedQuery, is_active: Callable[[], bool]) -> None:
        """Find where a query's results begin, in the background, unless an earlier driver has."""
        record = planned.record
        if (plan := backfill_plans((), {"queries": [asdict(record)]})[record.name]).is_schedulable:
            step = partial(self._find_start, self._query(frame, planned), plan.time_column, is_active)
            run_in_background(f"start-of-{record.name}", step)

    def _find_start(self, query: ScriptQuery, time_column: str, is_active: Callable[[], bool]) -> None:
        # A row of its own, which no pipeline's name can match, says that the query has been sampled.
        marker, deployed_at = identity_of(query.pipeline, query.name, time_column), self._row.deployed_at
        try:
            if DataStarts(self._registry.engine).get(marker, deployed_at) is not None:
                return
            times_s = first_times_s(query, analysed(query, self._declared().time_columns), is_active)
            if times_s is not None:
                for time_s in times_s:
                    self._record_start(time_s)
                record_start(self._registry.engine, marker, deployed_at=deployed_at, first_ms=None, now=time.time())
                log.info("sampled where the results begin", query=query.name, first_s=min(times_s, default=None))
        except Exception as error:
            # Only Dagster's first partition depends on it, and the next driver tries again.
            reason = self._secrets.masked(cause_of(error))
            # A query's end interrupts the sampling.
            report = log.warning if is_active() else log.info
            report("cannot sample where the results begin", query=query.name, error=reason)

    def _record_start(self, time_s: int) -> None:
        if time_s >= DAY_S:
            row, first_ms = self._row, time_s * 1000
            record_start(
                self._registry.engine, row.name, deployed_at=row.deployed_at, first_ms=first_ms, now=time.time()
            )

    def _query(self, frame: DataFrame, planned: PlannedQuery) -> ScriptQuery:
        self._sessions[planned.record.name] = frame.sparkSession
        # The script may change its session's settings after it has started the query.
        frozen = jvm.frame_of(job_session(frame.sparkSession), jvm.analyzed(frame))
        return ScriptQuery(self._row.name, self._script, self._settings, frozen, planned)

    def _backfill(
        self,
        query: ScriptQuery,
        identities: Sequence[str],
        held: Callable[[], AbstractContextManager[object]],
        fence: Callable[[], None],
        request: Request,
        live: LiveQuery,
    ) -> Steps:
        session = query.frame.sparkSession
        # A job that was moved from Spark has written under the id in its checkpoint.
        location = own_checkpoint(session, query.planned.writer)
        if location is not None:
            identities = [*identities, *query_ids(Folder(session, location))]
        script, rows = self._declared(), Recomputes(self._registry.engine)
        planned = query.planned
        around = Surroundings(
            script.time_columns,
            identities,
            self._written_topics(),
            held,
            fence,
            self._secrets.masked,
            self._record_start,
            lambda: list(database_writers(self._registry.pipelines())),
            self._owners_of(identities),
            partial(rows.sending, request.id),
            rows.unfinished_from(query.pipeline, query.name, since=self._row.deployed_at),
            partial(rows.forget_unfinished, query.pipeline, query.name),
            pipelines=self._registry.pipelines,
        )
        if planned.record.declared.sink.is_batch_function:
            owner, outer, revision = f"{query.pipeline}/{query.name}", self._sessions[query.name], self._row.revision
            around = replace(around, stamping=lambda batch: stamping(owner, revision, None, batch=batch, script=outer))
        if (seen := self._calls.get(query.name)) is not None:
            planned = replace(planned, record=replace(planned.record, calls=seen.calls.to_json()))
            on_unsafe = partial(self._note_unsafe, query.name, request, around.unfinished_ms)
            writes = written_refs(self._history(query.name).known_writes())
            around = replace(around, earlier_calls=seen.earlier, on_unsafe=on_unsafe, known_writes=writes)
        return script_backfill(replace(query, script=script, planned=planned), around, request, live)

    def _note_unsafe(self, query: str, request: Request, unfinished_ms: int | None, reason: str) -> None:
        """Warn of the range, and keep later repairs from calling the function."""
        text = (
            f"A backfill of {query} was refused half-way, because its function {self._secrets.masked(reason)}. "
            "What it had deleted by then is missing. Deploy a function that upserts, and let it process a batch."
        )
        from_ms = request.from_ms if unfinished_ms is None else min(request.from_ms, unfinished_ms)
        warning = StandingWarning(query, UNSAFE_WRITE, text, from_ms, request.to_ms, request.options.to_json())
        StandingWarnings(self._registry.engine).add(self._row, warning)
        self._calls[query].note_unsafe(reason)

    def _owners_of(self, identities: Sequence[str]) -> list[str]:
        """The queries on the engine, removed ones included, that have written under one of these ids."""
        with self._registry.engine.connect() as connection:
            body = deployed_body(AuthenticatedSnapshot(connection), self._row.name)
        chains = deployed_chains(replace(self._row, queries=all_entries(body)))
        return [f"{self._row.name}/{name}" for name, chain in chains.items() if _sink_identity(chain[-1]) in identities]

    def _declared(self) -> Script:
        """The script with what a later deploy of the same code may have declared."""
        stored = self._registry.pipeline(self._row.name).script
        now = self._script if stored is None else Script.from_json(stored)
        fields = (*BACKFILL_FIELDS, "queries", "removed_topics")
        return replace(self._script, **{name: getattr(now, name) for name in fields})

    def _written_topics(self) -> list[str]:
        queries = [query for row in self._registry.pipelines() for query in (row.script or {}).get("queries", ())]
        seen = (ref.target for query in queries for ref in written_refs(query) if ref.kind is SinkKind.TOPIC)
        return [topic for topic in (*(query["topic"] for query in queries), *seen) if topic]

    def _require_newest(self) -> None:
        row = self._registry.driver(self._row.name)
        if row is not None and (row.pid, row.host) != (os.getpid(), socket.gethostname()):
            raise Fenced("a newer driver has taken over the pipeline", pipeline=self._row.name)


def _sink_identity(last: DeployedStage) -> str:
    return identity_of(last.batches_topic, last.identity)
