"""Follows the tables that a query's `foreachBatch` function changes, stamps its commits, and marks those tables.

A call can fail between two writes, and a MERGE names no batch. So a mark is valid only if it is taken between two calls,
after one that has succeeded.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.config.settings import Settings
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import (
    OTHER_EDIT,
    OTHER_WRITER,
    UNDECLARED_WRITE,
    StandingWarning,
    StandingWarnings,
)
from pipelines.plan.refs import SinkRef
from pipelines.reads.as_of import point_store
from pipelines.script_runtime.queries.function_targets import Findings, FunctionTargets
from pipelines.script_runtime.queries.writes import WriteReports
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.static_tables import static_tables
from pipelines.scripts.compiler.lineage import location_of
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.scripts.deployment.lineage import DeployedQuery, records_of, stream_readers
from pipelines.spark.commands import CommandWindow, tag_script_thread, unlisted
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.scala import active
from pipelines.spark.script_session import job_session
from pipelines.tables.base import (
    IS_FOLLOWED,
    NOT_APPENDED,
    OWN_STAMPS,
    TABLES,
    FunctionMark,
    Mark,
    SinkMark,
    is_of_function,
    owner_of,
)
from pipelines.tables.declared import DeclaredTable
from pipelines.tables.formats import format_named
from pipelines.tables.owner import STAMP_PREFIX, stamps_of
from pipelines.tables.stamping import NOTE_SETTING, after_reading, is_stamped, stamping
from pipelines.tables.writes.base import Write
from pipelines.undo.points import spark_point_store
from pipelines.undo.readers import SHARED_WITH_READERS
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.failpoints import reach
from statestore.runtime.clock import Deadline, now_ms
from statestore.snapshots.points import PointStore

log = structlog.get_logger()
# A restore point is of one of the newest batches.
_MARKS_KEPT = 128
_COLLECT_S = 3600.0


class Marks(NamedTuple):
    """What the function's tables held at a time. `error` says why that could not be read of a declared one."""

    at_ms: int
    tables: Sequence[Mark] = ()
    error: str = ""

    def of(self, identity: str) -> FunctionMark:
        """The mark for a restore point of the query with this id. Raises `Unavailable`."""
        if self.error:
            raise Unavailable("cannot record the version or files of a table that --writes declares", error=self.error)
        return {"identity": identity, IS_FOLLOWED: True, "at_ms": self.at_ms, TABLES: list(self.tables)}


class FunctionTables:
    """The `CallScope` for one run of a query, which was made in the `session`. `declared` are the paths and names of its tables.

    last_mark: gives the sink's mark in the query's newest restore point, if it has one.
    retention_s: how long the records of its appends to folders are kept.
    """

    def __init__(
        self,
        session: SparkSession,
        query: DeployedQuery,
        revision: int,
        declared: Sequence[str],
        masked: Callable[[str], str],
        findings: Findings,
        last_mark: Callable[[], SinkMark | None],
        retention_s: float,
    ) -> None:
        self._outer, self._session = session, job_session(session)
        self._masked, self._findings, self._last_mark = masked, findings, last_mark
        self._query, self._owner = query.record.name, f"{query.pipeline}/{query.record.name}"
        self._revision, self._retention_s = revision, retention_s
        self._declared = [DeclaredTable(self._session, each) for each in declared]
        self._targets = FunctionTargets(self._session, self._query, query.record.declared_tables, masked, findings)
        self.saw_write = self._targets.saw_write
        self._marks: dict[int, Marks] = {}
        self._unreadable: set[str] = set()
        self._collection = Deadline(0)
        # The tables as they were last checked for other writers, and the ids of the function's appends.
        self._checked: FunctionMark | None = None
        self._identity = ""
        # Those to which others have appended in this run, and those in which the function has done more than that.
        self._shared: set[str] = set()
        self._rewritten: set[str] = set()
        self._batch_session: SparkSession | None = None
        tag_script_thread(session)

    @property
    def is_declared(self) -> bool:
        """Whether the function has declared tables."""
        return bool(self._declared)

    def mark(self) -> Marks:
        """Mark the tables now. No call may be running, or have failed last."""
        at_ms = now_ms()
        try:
            with active(self._session), unlisted(self._session):
                # A folder needs no mark, but one that does not exist yet may become a table.
                declared = {each: self._located(each.mark()) for each in self._declared if each.has_delta}
                if declared:
                    self._targets.declared = [each["location"] for each in declared.values()]
                others = list(self._undeclared_marks())
        except Exception as error:
            # A missing point must not stop the query.
            return Marks(at_ms, error=self._masked(cause_of(error))) if self._declared else Marks(at_ms)
        if declared:
            self._report_other_writers(declared)
        return Marks(at_ms, [*declared.values(), *others])

    def mark_as(self, batch: int) -> None:
        """Keep the marks of now as those after this batch."""
        self._marks[batch] = self.mark()
        if len(self._marks) > _MARKS_KEPT:
            # Those from before the first batch are needed until it has its point.
            del self._marks[min(each for each in self._marks if each >= 0)]

    def marks_after(self, batch: int) -> Marks | None:
        """The marks after this batch; None if this run has taken none."""
        return self._marks.get(batch)

    def reported_write(self) -> AbstractContextManager[None]:
        """See `CallScope`."""
        return unlisted(self._session)

    @contextmanager
    def writing(self, write: Write, ref: SinkRef, *, is_once: bool) -> Iterator[None]:
        """See `CallScope`."""
        with self._targets.writing(write, ref, is_once=is_once):
            has_read = is_once and self._reads_its_table(write, ref)
            with after_reading(write.frame.sparkSession) if has_read else nullcontext():
                yield

    @contextmanager
    def call(self, frame: DataFrame, batch_id: int, identity: str) -> Iterator[None]:
        """See `CallScope`."""
        self._identity, self._batch_session = identity, frame.sparkSession
        with stamping(self._owner, self._revision, batch_id, batch=frame.sparkSession, script=self._outer):
            window = CommandWindow(self._session, NOTE_SETTING, STAMP_PREFIX, f"{stamps_of(self._owner)[0]},")
            try:
                yield
            except Exception:
                # The function's own error says more.
                with suppress(*CALL_ERRORS):
                    self._targets.after_call(window.close())
                raise
            commands = window.close()
        # The call may have created a declared table by its name, so that only its mark knows the location.
        if self._declared:
            self._mark_call(batch_id)
        self._targets.after_call(commands)
        if not self._declared:
            self._mark_call(batch_id)
        self._collect()

    def _mark_call(self, batch_id: int) -> None:
        reach("function.before-marks")
        self.mark_as(batch_id)

    def _reads_its_table(self, write: Write, ref: SinkRef) -> bool:
        """Whether a stamped append through the batch's session takes rows from the table that it writes."""
        if not format_named(ref.format).has_versions or write.frame.sparkSession is not self._batch_session:
            return False
        paths = [each.paths[0] for each in static_tables(jvm.analyzed(write.frame)) if each.versions is not None]
        locations = (location_of(self._session, "parquet", path, None) for path in paths)
        return bool(paths) and self._targets.url_of(ref) in locations and is_stamped(write)

    def _located(self, mark: Mark) -> Mark:
        return {**mark, "location": self._masked(location_of(self._session, "parquet", mark["url"], None))}

    def _undeclared_marks(self) -> Iterator[Mark]:
        for url in self._targets.tables - self._unreadable:
            if (location := self._masked(url)) in self._targets.declared:
                continue
            try:
                yield {**DeclaredTable(self._session, url).mark(), "location": location}
            except CALL_ERRORS:
                # As for a table that this run has not written, a rewind takes the mark from the table's log.
                self._unreadable.add(url)

    def _collect(self) -> None:
        if not self._targets.folders or not self._collection.has_passed:
            return
        self._collection = Deadline(_COLLECT_S)
        for url in self._targets.folders:
            try:
                DeclaredTable(self._session, url).collect(self._owner, self._retention_s)
            except CALL_ERRORS as error:
                log.warning("could not delete old records", query=self._query, error=self._masked(cause_of(error)))

    def _report_other_writers(self, marks: Mapping[DeclaredTable, Mark]) -> None:
        """Look at the commits since the last marks, which an earlier run may have taken."""
        checked, tables = self._checked, list(marks.values())
        self._checked = {**(checked or {TABLES: ()}), IS_FOLLOWED: True, TABLES: tables}
        try:
            if checked is None:
                last = self._last_mark()
                checked = last if last is not None and is_of_function(last) else {TABLES: ()}
                self._checked = {**checked, IS_FOLLOWED: True, TABLES: tables}
            own = owner_of(checked)
            own["identity"], own[OWN_STAMPS] = self._identity or own.get("identity", ""), stamps_of(self._owner)
            before = {each["location"]: each for each in checked[TABLES]}
            for table, now in marks.items():
                if (then := before.get(now["location"], now)) != now:
                    self._check(table, {**own, **then})
        except (*CALL_ERRORS, RollforwardError) as error:
            # A rewind reads the same commits.
            log.warning("could not look for other writers", query=self._query, error=self._masked(cause_of(error)))

    def _check(self, table: DeclaredTable, mark: Mark) -> None:
        location, reason = mark["location"], ""
        try:
            with active(self._session), unlisted(self._session):
                writers = table.writers_since(mark, self._owner)
        except InvalidInput as rejected:
            reason = str(rejected.fields["reason"])
        else:
            self._shared |= {location} if writers.shared else set()
            self._rewritten |= {location} if writers.rewrites else set()
            if writers.obstacle is not None:
                reason = writers.obstacle.reason
            elif location in self._shared & self._rewritten:
                reason = NOT_APPENDED
            elif writers.shared and self._findings.has_readers(location):
                reason = SHARED_WITH_READERS
            elif writers.edits:
                text = f"Someone has run DELETE or UPDATE on {location}. A rewind to before that needs"
                self._targets.warn(OTHER_EDIT, f"{text} --allow-lost-edits {self._query}.")
        if reason:
            text = f"{location} is declared as a table of {self._query}, but {reason.replace(' since then', '')}."
            self._targets.warn(OTHER_WRITER, f"{text} A rewind to before that is rejected.")


def findings_of(row: PipelineDefinition, record: QueryRecord, registry: Registry, reports: WriteReports) -> Findings:
    """For a query that is about to start. It also ends the warnings that the declarations have outdated."""
    warnings = StandingWarnings(registry.engine)

    def warn(kind: str, text: str) -> None:
        reports.report_later(partial(warnings.add, row, StandingWarning(record.name, kind, text)))

    stored = next((each for each in records_of(registry.pipeline(row.name)) if each.name == record.name), record)
    if not (record.declared_tables and stored.seen_targets):
        reports.report_later(partial(warnings.end, row.name, record.name, UNDECLARED_WRITE))
    return Findings(reports, warn, lambda location: bool(stream_readers(registry.pipelines(), location)))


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
