"""Records what a query's `foreachBatch` function writes, before the batch commits. A rewind relies on that record."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import structlog
from pyspark.sql import SparkSession

from pipelines.config.masking import without_secrets
from pipelines.metastore.standing_warnings import UNDECLARED_WRITE
from pipelines.plan.refs import SinkKind, SinkRef, is_unknown_command
from pipelines.plan.targets import BY_SCRIPT, UNLISTED, UNRECORDED, UNSTAMPED, is_declarable
from pipelines.script_runtime.queries.writes import WriteReports
from pipelines.scripts.compiler.lineage import target_location
from pipelines.scripts.deployment.declared_tables import TABLES_MAX
from pipelines.spark.commands import Commands, unlisted
from pipelines.spark.java import is_stopped
from pipelines.spark.scala import active
from pipelines.tables.calls.executed import has_own_note, written_by
from pipelines.tables.formats import format_named
from pipelines.tables.stamping import is_stamped
from pipelines.tables.writes.base import Write

log = structlog.get_logger()
_FILES = "files"


@dataclass(frozen=True)
class Findings:
    """Where the findings go.

    warn: stores a standing warning, given its kind and its text. None for an earlier version of the script, of which only
        the targets are stored.
    has_readers: says whether a deployed query streams from a location.
    """

    reports: WriteReports
    warn: Callable[[str, str], None] | None = None
    has_readers: Callable[[str], bool] = lambda _location: False


class FunctionTargets:
    """For one run of a query. `declared` are the locations that `--writes` names.

    tables, folders: the URLs of the Delta tables that this run has written, and of the folders that it has appended to.
    """

    def __init__(
        self,
        session: SparkSession,
        query: str,
        declared: Sequence[str],
        masked: Callable[[str], str],
        findings: Findings,
    ) -> None:
        self.declared = declared
        self.tables: set[str] = set()
        self.folders: set[str] = set()
        self._session, self._query, self._masked, self._findings = session, query, masked, findings
        self._urls: dict[SinkRef, str] = {}
        self._others: list[SinkRef] = []
        self._warned: set[str] = set()

    @contextmanager
    def writing(self, write: Write, ref: SinkRef, *, is_once: bool) -> Iterator[None]:
        """Encloses a `DataFrame.write`. With `is_once`, it is an exactly-once append."""
        is_known = is_once or (format_named(ref.format).has_versions and is_stamped(write))
        if ref.kind is not SinkKind.TABLE:
            self._record_write(ref, is_known=is_known)
            yield
            return
        # The write may create the table, at a location that its catalog chooses.
        try:
            yield
        finally:
            if not is_stopped(self._session):
                self._record_write(ref, is_known=is_known)

    def saw_write(self, ref: SinkRef) -> None:
        """Note the target of a write that the function has made, also through `run_once`."""
        if ref.kind not in (SinkKind.PATH, SinkKind.TABLE):
            self._others.append(ref)

    def after_call(self, commands: Commands | None) -> None:
        """Record the rest of a call's writes, given the commands that Spark has run during it."""
        others, self._others = self._others, []
        if is_stopped(self._session):
            return
        reports = self._findings.reports
        if self.declared and self._findings.warn is not None:
            reports.report_declared(self._query, self.declared)
        if commands is None:
            self._record(UNLISTED)
            commands = Commands([], [], [], [])
        for ref in others:
            self._record_write(ref, is_known=False)
        if not (commands.own or commands.unattributed or commands.of_script):
            return
        with active(self._session), unlisted(self._session):
            noted = [*commands.without_setting, *filter(has_own_note, (*commands.own, *commands.unattributed))]
            unstamped = set(self._targets_of(noted))
            for ref in self._targets_of(commands.own):
                self._record_write(ref, is_known=format_named(ref.format).has_versions and ref not in unstamped)
            # A guess must not enter the lineage, but it has to keep a rewind from being inexact.
            for ref in self._targets_of(commands.unattributed):
                location = self._masked(self.url_of(ref))
                if location in self.declared or not reports.is_of_another(self._query, location):
                    is_known = format_named(ref.format).has_versions and ref not in unstamped
                    self._record_write(ref, is_known=is_known, is_guess=True)
            # Such a commit has the pipeline's stamp, so nothing else shows that no replay would write it again.
            for ref in self._targets_of(commands.of_script):
                if format_named(ref.format).has_versions:
                    location = self._masked(self.url_of(ref))
                    self._record(location + BY_SCRIPT, warns=location in self.declared)

    def url_of(self, ref: SinkRef) -> str:
        """The location of a target, which may hold secrets; empty if it has none."""
        if (url := self._urls.get(ref)) is None:
            with active(self._session):
                url = target_location(self._session, ref)
            if ref.kind is not SinkKind.TABLE and len(self._urls) < TABLES_MAX:
                self._urls[ref] = url
        return url

    def warn(self, kind: str, text: str) -> None:
        """Store a standing warning, once in this run."""
        if self._findings.warn is not None and text not in self._warned:
            self._warned.add(text)
            log.warning(text)
            self._findings.warn(kind, text)

    def _targets_of(self, commands: Sequence[Any]) -> list[SinkRef]:
        return list(dict.fromkeys(ref for each in commands if (ref := written_by(self._session, each)) is not None))

    def _record_write(self, ref: SinkRef, *, is_known: bool, is_guess: bool = False) -> None:
        """`is_known` says that the target will show which query has made the write."""
        location = self._masked(url := self.url_of(ref))
        if not is_guess and self._findings.warn is not None:
            self._findings.reports.report_output(self._query, location)
        is_table, is_folder = format_named(ref.format).has_versions, ref.format == _FILES
        if not location or not (is_table or is_folder):
            self._record(
                f"{ref.label} {location}" if location else ref.masked(without_secrets).masked(self._masked).text
            )
            return
        if not is_known:
            self._record(location + (UNSTAMPED if is_table else UNRECORDED))
            return
        if location not in self.declared:
            self._record(location)
        if len(followed := self.tables if is_table else self.folders) < TABLES_MAX:
            followed.add(url)

    def _record(self, target: str, *, warns: bool = True) -> None:
        target = self._findings.reports.record_target(self._query, target)
        if not (self.declared and warns):
            return
        call = f"During a call of the function of {self._query}"
        if is_unknown_command(target):
            text = f"{call}, Spark ran the {target}. It may write anywhere, so a rewind needs --allow-repeats."
        elif is_declarable(target):
            text = f"{call}, there was a write to {target}. --writes does not declare that, so a rewind has to name it."
        else:
            text = f"{call}, there was a write to {target}. --writes cannot declare that, so a rewind is rejected."
        self.warn(UNDECLARED_WRITE, text)
