"""Follows the tables that a query's `foreachBatch` function changes, and marks those that `--writes` declares.

A call can fail between two writes, and a MERGE names no batch. So a mark is valid only if it is taken between two calls,
after one that has succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import structlog
from pyspark.sql import DataFrame, SparkSession

from pipelines.engine.data_errors import cause_of
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import OTHER_WRITER, UNDECLARED_WRITE, StandingWarning, StandingWarnings
from pipelines.plan.refs import SinkRef
from pipelines.script_runtime.queries.writes import WriteReports
from pipelines.scripts.compiler.lineage import location_of, target_location
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import other_writers, records_of
from pipelines.spark.commands import Commands, CommandWindow, unlisted
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.java import is_stopped
from pipelines.spark.scala import active
from pipelines.tables.base import OWN_STAMPS, TABLES
from pipelines.tables.calls.executed import written_by
from pipelines.tables.declared import DeclaredTable, stamp_session
from pipelines.tables.formats import format_named
from pipelines.tables.owner import stamps_of
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

log = structlog.get_logger()
# A restore point is of one of the newest batches.
_MARKS_KEPT = 128
_REPORT_WAIT_S = 10.0
_UNLISTED = "targets that Spark has not reported"


class Marks(NamedTuple):
    """What the declared tables held at a time. `error` says why that could not be read."""

    at_ms: int
    tables: Sequence[dict[str, Any]] = ()
    error: str = ""

    def of(self, identity: str) -> dict[str, Any]:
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
    """The `CallScope` for one run of the query "pipeline/query". `declared` are the paths and names of its tables.

    Without `findings`, as for an earlier version of the script, it only marks.
    """

    def __init__(
        self,
        session: SparkSession,
        owner: str,
        declared: Sequence[str],
        masked: Callable[[str], str],
        findings: Findings | None,
    ) -> None:
        self._session, self._owner, self._masked, self._findings = session, owner, masked, findings
        self._query = owner.partition("/")[2]
        self._tables = [DeclaredTable(session, each) for each in declared]
        self._marks: dict[int, Marks] = {}
        self._newest: Sequence[dict[str, Any]] = ()
        self._written: list[SinkRef] = []
        self._warned: set[str] = set()

    @property
    def is_declared(self) -> bool:
        """Whether the function has declared tables."""
        return bool(self._tables)

    def mark(self) -> Marks:
        """Mark the tables now. No call may be running, or have failed last."""
        at_ms = now_ms()
        try:
            with active(self._session), unlisted(self._session):
                tables = [self._located(each.mark("")) for each in self._tables]
        except Exception as error:
            # A missing point must not stop the query.
            return Marks(at_ms, error=self._masked(cause_of(error)))
        self._newest = tables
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
        if self._tables:
            stamp_session(frame.sparkSession, self._owner)
        window = CommandWindow(self._session)
        try:
            yield
        except Exception:
            # The function's own error says more.
            with suppress(*CALL_ERRORS):
                self._report_targets(window.close())
            raise
        commands = window.close()
        if self._tables:
            reach("function.before-marks")
            before = self._newest
            self.mark_as(batch_id)
            self._report_other_writers(before, identity)
        self._report_targets(commands)

    def _located(self, mark: dict[str, Any]) -> dict[str, Any]:
        return {**mark, "location": self._masked(location_of(self._session, "parquet", mark["url"], None))}

    def _report_other_writers(self, before: Sequence[dict[str, Any]], identity: str) -> None:
        for table, then, now in zip(self._tables, before, self._newest, strict=False):
            if then == now:
                continue
            try:
                with active(self._session), unlisted(self._session):
                    own = {"identity": identity, OWN_STAMPS: stamps_of(self._owner)}
                    table.require_only_writer(then | own, self._owner)
            except InvalidInput as rejected:
                text = f"{now['location']} is declared as a table of {self._query}, but {rejected.fields['reason']}"
                self._warn(OTHER_WRITER, f"{text.removesuffix(' since then')}. A rewind to before that is rejected.")
            except CALL_ERRORS as error:
                # A rewind reads the same commits.
                log.warning("could not look for other writers", query=self._query, error=self._masked(cause_of(error)))

    def _report_targets(self, commands: Commands | None) -> None:
        written, self._written = self._written, []
        if self._findings is None or is_stopped(self._session):
            return
        reports, declared = self._findings.reports, [each["location"] for each in self._newest]
        if declared:
            reports.report_declared(self._query, declared)
        if commands is None:
            self._report_target(_UNLISTED, is_restorable=False)
            commands = Commands([], [])
        with active(self._session), unlisted(self._session):
            own = [*written, *self._targets_of(commands.own)]
            # A guess must not enter the lineage, but it has to keep a rewind from being inexact.
            guessed = self._targets_of(commands.unattributed) if self._tables else []
            locations = {ref: self._masked(target_location(self._session, ref)) for ref in (*own, *guessed)}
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
        # A batch that ends before its finding is stored would let a kill hide that finding from a rewind.
        timeout_s = _REPORT_WAIT_S if self._tables else 0.0
        is_listed = self._findings.reports.report_target(
            self._query, target, is_restorable=is_restorable, timeout_s=timeout_s
        )
        if self._tables and is_listed:
            text = f"The function of {self._query}, or another thread during its call, has written to {target}"
            self._warn(UNDECLARED_WRITE, f"{text}, which --writes does not name. A rewind is rejected until it does.")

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
