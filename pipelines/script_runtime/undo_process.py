"""The child process in which a rewind reaches a stored script's queries, through the three calls of `pipelines.undo`."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from pyspark.sql import DataFrame, SparkSession

from pipelines.config.settings import Settings
from pipelines.host.child import Worker
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.refs import QueryRefs
from pipelines.script_runtime.hosting.creations import remains_notices
from pipelines.script_runtime.hosting.failures import masked_error
from pipelines.script_runtime.idle_script import IdleScript
from pipelines.script_runtime.queries.locations import absolute_refs, default_checkpoint
from pipelines.script_runtime.queries.shared_checkpoints import SharedCheckpoints
from pipelines.scripts.compiler.planner import PlannedQuery
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import records_of, streams_from_tables
from pipelines.scripts.deployment.notices import merged
from pipelines.scripts.deployment.variables import Secrets
from pipelines.scripts.spark_state.query import root_cause
from pipelines.spark import jvm
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.undo.calls import Check, Description, Findings, Question, Step
from pipelines.undo.found import FoundQuery
from pipelines.undo.session import UndoSession
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.runtime import logs

_REMAINS_MAX = 20


class ScriptSession:
    """The `Session` of a script that has run in this process, and has `started` these queries. Its errors have no secrets.

    failure: the error with which it has ended before the others.
    is_of_columns: Spark has rejected its use of some columns, which a rewind may be about to restore in a source.
    """

    def __init__(
        self,
        row: PipelineDefinition,
        settings: Settings,
        started: Mapping[str, tuple[DataFrame, PlannedQuery]],
        secrets: Secrets,
        failure: RollforwardError | None = None,
        *,
        is_of_columns: bool = False,
    ) -> None:
        self.row = row
        self._settings, self._started, self._secrets = settings, started, secrets
        self._failure = failure and masked_error(failure, secrets)
        self._may_lack_columns = is_of_columns and streams_from_tables(row)
        self._records = {each.name: each for each in records_of(row)}
        self._readable_states: dict[str, set[str]] = defaultdict(set)
        self._registry = Registry(settings.metastore)
        self._session = UndoSession(settings, self._registry, row, self._found)

    def describe(self, query: str, question: Question) -> Description:
        """See `Session`."""
        with self._answering(query):
            return self._session.describe(query, question)

    def check(self, query: str, check: Check) -> Findings:
        """See `Session`."""
        with self._answering(query):
            return self._session.check(query, check)

    def restore(self, query: str, step: Step[Any]) -> Any:
        """See `Session`."""
        with self._answering(query):
            return self._session.restore(query, step)

    @contextmanager
    def _answering(self, query: str) -> Iterator[None]:
        try:
            with logs.only_warnings():
                yield
        except RollforwardError as error:
            raise masked_error(error, self._secrets) from None
        except (*SPARK_ERRORS, OSError) as error:
            cause = str(error) if isinstance(error, OSError) else root_cause(error)
            hint = "remove the cause, and repeat the command"
            failed = Unavailable("a call to Spark failed", query=query, error=cause, hint=hint)
            raise masked_error(failed, self._secrets) from None

    def _found(self, query: str) -> FoundQuery:
        row, settings, started, record = self.row, self._settings, self._started, self._records[query]
        if query in started:
            frame, planned = started[query]
            SharedCheckpoints(row.name, self._registry, self._secrets).check(frame.sparkSession, planned)
            checkpoint = self._checkpoint(record, absolute_refs(frame.sparkSession, planned, row.name, settings))
            readable = self._readable_states[query]
            return FoundQuery(row, settings, record, frame.sparkSession, frame, planned, checkpoint, None, readable)
        if self._failure is not None and not self._may_lack_columns:
            raise self._failure
        session = list(started.values())[-1][0].sparkSession if started else SparkSession.active()
        checkpoint = self._checkpoint(record, record.used)
        return FoundQuery(row, settings, record, session, checkpoint=checkpoint, failure=self._failure)

    def _checkpoint(self, record: QueryRecord, refs: QueryRefs) -> str | None:
        """The location of Spark's checkpoint."""
        if (found := refs.checkpoint) is None:
            return None
        return default_checkpoint(found.path, self.row.deployed_at, record) if found.is_default else found.path


def session_of(idle: IdleScript, row: PipelineDefinition, settings: Settings) -> ScriptSession:
    """Run the script of `row` up to its first wait."""
    failure = idle.run_until(each.name for each in records_of(row))
    if failure is None and not idle.started:
        failure = InvalidInput("the script starts no query", pipeline=row.name)
    failure = failure and idle.explained(failure)
    return ScriptSession(row, settings, idle.started, idle.secrets, failure, is_of_columns=idle.has_failed_analysis)


class UndoWorker(Worker):
    """Runs the script of `row`, and then has its `session`. `variables` are as for `IdleScript`."""

    def __init__(self, row: PipelineDefinition, settings: Settings, variables: Mapping[str, str] | None) -> None:
        logs.json_to_stderr()
        jvm.use_quick_compiler()
        self._row, self._settings = row, settings
        self._idle = IdleScript(row, settings, variables)
        logs.mask_with(self.masked)

    def run(self) -> list[str]:
        """Returns notices of the calls that the script was kept from."""
        with logs.only_warnings():
            self.session = session_of(self._idle, self._row, self._settings)
        return list(map(str, merged(self._idle.deletions.notices("the check", self.masked))))

    def close(self) -> list[str]:
        """Returns what the script has written that could not be taken back."""
        try:
            remains = self._idle.remove_created()
            for notice in remains_notices(remains):
                logs.write_text(f"warning: {notice}\n")
            return remains[:_REMAINS_MAX]
        finally:
            jvm.discard(self._idle.work)

    def masked(self, text: str) -> str:
        return self._idle.secrets.masked(text)
