"""Follows the tables that a query's `foreachBatch` function changes, and marks those that `--writes` declares.

A call can fail between two writes, and a MERGE names no batch. So a mark is valid only if it is taken between two calls,
after one that has succeeded.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.config.settings import Settings
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import OTHER_WRITER, UNDECLARED_WRITE, StandingWarning, StandingWarnings
from pipelines.plan.refs import SinkRef, is_unknown_command
from pipelines.reads.as_of import point_store
from pipelines.script_runtime.queries.writes import WriteReports
from pipelines.scripts.compiler.lineage import location_of, target_location
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.scripts.deployment.lineage import DeployedQuery, other_writers, records_of
from pipelines.spark.commands import Commands, CommandWindow, tag_script_thread, unlisted
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.java import is_stopped
from pipelines.spark.scala import active
from pipelines.spark.script_session import job_session
from pipelines.tables.base import OWN_STAMPS, TABLES, FunctionMark, Mark, SinkMark, is_of_function, owner_of
from pipelines.tables.calls.executed import written_by
from pipelines.tables.declared import DeclaredTable
from pipelines.tables.formats import format_named
from pipelines.tables.owner import stamps_of
from pipelines.tables.stamping import stamping
from pipelines.undo.points import spark_point_store
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms
from statestore.snapshots.points import PointStore

log = structlog.get_logger()
# A restore point is of one of the newest batches.
_MARKS_KEPT = 128
_UNLISTED = "targets that Spark has not reported"


class Marks(NamedTuple):
    """What the declared tables held at a time. `error` says why that could not be read."""

    at_ms: int
    tables: Sequence[Mark] = ()
    error: str = ""

    def of(self, identity: str) -> FunctionMark:
        """The mark for a restore point of the query with this id. Raises `Unavailable`."""
        if self.error:
            raise Unavailable("a declared table cannot be marked", error=self.error)
        return {"identity": identity, TABLES: list(self.tables)}


@dataclass(frozen=True)
class Findings:
    """Where the findings go. `warn` stores a standing warning, given its kind and its text."""

    reports: WriteReports
    warn: Callable[[str, str], None]


class FunctionTables:
    """The `CallScope` for one run of a query, which was made in the `session`. `declared` are the paths and names of its tables.

    findings: None for an earlier version of the script, whose tables are only marked.
    last_mark: gives the sink's mark in the query's newest restore point, if it has one.
    """

    def __init__(
        self,
        session: SparkSession,
        query: DeployedQuery,
        declared: Sequence[str],
        masked: Callable[[str], str],
        findings: Findings | None,
        last_mark: Callable[[], SinkMark | None],
    ) -> None:
        self._outer, self._session = session, job_session(session)
        self._masked, self._findings, self._last_mark = masked, findings, last_mark
        self._query, self._owner = query.record.name, f"{query.pipeline}/{query.record.name}"
        self._tables = [DeclaredTable(self._session, each) for each in declared]
        self._locations: Sequence[str] = query.record.declared_tables
        self._marks: dict[int, Marks] = {}
        # The tables as they were last checked for other writers, and the ids of the function's appends.
        self._checked: FunctionMark | None = None
        self._identity = ""
        self._written: list[SinkRef] = []
        self._warned: set[str] = set()
        if declared:
            tag_script_thread(session)

    @property
    def is_declared(self) -> bool:
        """Whether the function has declared tables."""
        return bool(self._tables)

    def mark(self) -> Marks:
        """Mark the tables now. No call may be running, or have failed last."""
        at_ms = now_ms()
        try:
            with active(self._session), unlisted(self._session):
                tables = [self._located(each.mark()) for each in self._tables]
        except Exception as error:
            # A missing point must not stop the query.
            return Marks(at_ms, error=self._masked(cause_of(error)))
        self._locations = [each["location"] for each in tables]
        self._report_other_writers(tables)
        return Marks(at_ms, tables)

    def mark_as(self, batch: int) -> None:
        """Keep the marks of now as those after this batch."""
        self._marks[batch] = self.mark()
        if len(self._marks) > _MARKS_KEPT:
            # Those from before the first batch are needed until it has its point.
            del self._marks[min(each for each in self._marks if each >= 0)]

    def marks_after(self, batch: int) -> Marks | None:
        """The marks after this batch; None if this run has taken none."""
        return self._marks.get(batch)

    def saw_write(self, ref: SinkRef) -> None:
        """Note the target of a write that the function has made through `DataFrame.write` or `run_once`."""
        self._written.append(ref)

    def reported_write(self) -> AbstractContextManager[None]:
        """See `CallScope`."""
        return unlisted(self._session)

    @contextmanager
    def call(self, frame: DataFrame, batch_id: int, identity: str) -> Iterator[None]:
        """See `CallScope`."""
        self._identity = identity
        window = CommandWindow(self._session)
        try:
            with stamping(self._owner, batch=frame.sparkSession, script=self._outer) if self._tables else nullcontext():
                yield
        except Exception:
            # The function's own error says more.
            with suppress(*CALL_ERRORS):
                self._report_targets(window.close())
            raise
        commands = window.close()
        if self._tables:
            reach("function.before-marks")
            self.mark_as(batch_id)
        self._report_targets(commands)

    def _located(self, mark: Mark) -> Mark:
        return {**mark, "location": self._masked(location_of(self._session, "parquet", mark["url"], None))}

    def _report_other_writers(self, marks: Sequence[Mark]) -> None:
        """Look at the commits since the last marks, which an earlier run may have taken."""
        checked, self._checked = self._checked, {**(self._checked or {TABLES: ()}), TABLES: marks}
        try:
            if checked is None:
                last = self._last_mark()
                checked = last if last is not None and is_of_function(last) else {TABLES: ()}
                self._checked = {**checked, TABLES: marks}
            own = owner_of(checked)
            own["identity"], own[OWN_STAMPS] = self._identity or own.get("identity", ""), stamps_of(self._owner)
            before = {each["location"]: each for each in checked[TABLES]}
            for table, now in zip(self._tables, marks, strict=True):
                if (then := before.get(now["location"], now)) != now:
                    self._check(table, {**own, **then})
        except (*CALL_ERRORS, RollforwardError) as error:
            # A rewind reads the same commits.
            log.warning("could not look for other writers", query=self._query, error=self._masked(cause_of(error)))

    def _check(self, table: DeclaredTable, mark: Mark) -> None:
        try:
            with active(self._session), unlisted(self._session):
                table.require_only_writer(mark, self._owner)
        except InvalidInput as rejected:
            text = f"{mark['location']} is declared as a table of {self._query}, but {rejected.fields['reason']}"
            self._warn(OTHER_WRITER, f"{text.removesuffix(' since then')}. A rewind to before that is rejected.")

    def _report_targets(self, commands: Commands | None) -> None:
        written, self._written = self._written, []
        if self._findings is None or is_stopped(self._session):
            return
        reports, declared = self._findings.reports, self._locations
        if declared:
            reports.report_declared(self._query, declared)
        if commands is None:
            self._report_target(_UNLISTED, is_restorable=False)
            commands = Commands([], [], [])
        with active(self._session), unlisted(self._session):
            own = [*written, *self._targets_of(commands.own)]
            # A guess must not enter the lineage, but it has to keep a rewind from being inexact.
            guessed = self._targets_of(commands.unattributed) if self._tables else []
            locations = {ref: self._masked(target_location(self._session, ref)) for ref in (*own, *guessed)}
            of_script = {
                self._masked(target_location(self._session, ref)) for ref in self._targets_of(commands.of_script)
            }
        # Such a commit has the pipeline's stamp, so nothing else shows that no replay would write it again.
        for location in of_script.intersection(declared):
            self._report_target(f"{location} from the script's own thread", is_restorable=False)
        for ref, location in locations.items():
            if ref in own:
                reports.report_output(self._query, location)
            if location not in declared and (ref in own or not reports.is_of_another(self._query, location)):
                is_restorable = bool(location) and format_named(ref.format).has_versions
                self._report_target(location or ref.masked(self._masked).text, is_restorable=is_restorable)

    def _targets_of(self, commands: Sequence[Any]) -> list[SinkRef]:
        return [ref for each in commands if (ref := written_by(self._session, each)) is not None]

    def _report_target(self, target: str, *, is_restorable: bool) -> None:
        assert self._findings is not None
        reports = self._findings.reports
        if not self._tables:
            reports.report_target(self._query, target, is_restorable=is_restorable)
            return
        # A batch that ends before its finding is stored would hide that finding from a rewind.
        target = reports.record_target(self._query, target, is_restorable=is_restorable)
        if is_unknown_command(target):
            text = f"During a call of the function of {self._query}, Spark ran the {target}."
            self._warn(UNDECLARED_WRITE, f"{text} It may write anywhere, so a rewind needs --allow-repeats.")
        else:
            text = f"During a call of the function of {self._query}, there was a write to {target}."
            self._warn(UNDECLARED_WRITE, f"{text} --writes does not declare that, so a rewind is rejected.")

    def _warn(self, kind: str, text: str) -> None:
        if self._findings is not None and text not in self._warned:
            self._warned.add(text)
            log.warning(text)
            self._findings.warn(kind, text)


def findings_of(row: PipelineDefinition, record: QueryRecord, registry: Registry, reports: WriteReports) -> Findings:
    """For a query that is about to start. It also renews the warnings that depend on the declarations."""
    warnings = StandingWarnings(registry.engine)

    def warn(kind: str, text: str) -> None:
        reports.report_later(partial(warnings.add, row, StandingWarning(record.name, kind, text)))

    stored = next((each for each in records_of(registry.pipeline(row.name)) if each.name == record.name), record)
    if not (record.declared_tables and stored.seen_targets):
        reports.report_later(partial(warnings.end, row.name, record.name, UNDECLARED_WRITE))
    for location in record.declared_tables:
        if others := other_writers(registry.pipelines(), location, f"{row.name}.{record.name}"):
            text = f"{location} is declared as a table of {record.name}, but {others} writes it too."
            warn(OTHER_WRITER, f"{text} A rewind is rejected while both do.")
    return Findings(reports, warn)


def newest_mark(query: DeployedQuery, registry: Registry, settings: Settings) -> SinkMark | None:
    """The sink's mark in the query's newest restore point, if there is one."""
    row, record = registry.pipeline(query.pipeline), query.record
    if record.rewind_obstacle:
        return None
    if record.engine == SPARK:
        store: PointStore | None = spark_point_store(row, record.name, settings)
    else:
        stages = deployed_chains(row).get(record.name)
        store = point_store(stages[0], settings) if stages else None
    entries = [] if store is None else [each for each in store.entries() if not each.is_undone]
    return store.read(entries[-1]).sink if store is not None and entries else None
