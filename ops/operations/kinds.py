"""The HTTP request of each kind of operation. The results are those of the commands' `--json`."""

from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field

from ops.actions import recover, snapshots
from ops.actions.backfill import require_aligned
from ops.drivers import control
from ops.drivers.recovery_wait import NotRecovered, await_progress
from ops.observability.report_text import cause_line
from ops.observability.verdict import verdicts
from ops.operations.backfill import Backfill
from ops.operations.revert import Revert
from ops.operations.rewind import Rewind
from ops.operations.work import Work
from ops.undo.plan import Request
from pipelines.config.times import parse_time
from pipelines.plan.backfills import BackfillOptions
from statestore.errors import InvalidInput, Unrecoverable

_NO_PROGRESS_S = 300.0


def _in_utc(at: datetime) -> datetime:
    """Without a time zone, a time is in UTC."""
    try:
        return at.replace(tzinfo=at.tzinfo or UTC).astimezone(UTC)
    except OverflowError:
        raise ValueError("the time is outside the years 1 to 9999") from None


_Time = Annotated[
    datetime,
    BeforeValidator(lambda given: parse_time(given) if isinstance(given, str) and given.endswith("UTC") else given),
    AfterValidator(_in_utc),
]
_Result = dict[str, Any]
_PREVIEWED = "The `revision` that a dry run has returned. The operation fails if the pipeline now has another."
_PREVIEWED_PLAN = "The `fingerprint` that a dry run has returned. The rewind fails if it has other queries or effects."


def _ms(at: datetime) -> int:
    return round(at.timestamp() * 1000)


def _await_progress(work: Work) -> None:
    """Wait until every query has made progress. Raises `NotRecovered` with the pipeline's own error."""
    on_wait = partial(work.on_progress, work.pipeline, "waiting for every query to make progress")
    try:
        await_progress(work.settings, work.registry, work.definition(), timeout_s=_NO_PROGRESS_S, on_wait=on_wait)
    except NotRecovered as error:
        verdict = verdicts(work.settings, work.registry, [work.pipeline]).get(work.pipeline)
        cause = error.message if verdict is None else cause_line(verdict)
        hint = f"see `rollforward status {work.pipeline}`"
        raise NotRecovered(f"the pipeline makes no progress: {cause}", hint=hint) from error


class OperationIn(BaseModel):
    """A request for an operation."""

    model_config = ConfigDict(extra="forbid")
    # What to do after its server has died. None if another server continues it.
    interrupted_hint: ClassVar[str | None] = "begin it again, with another idempotency key"

    def check(self, work: Work) -> None:
        """Raise `InvalidInput` for what is quick to see."""

    def run(self, work: Work) -> _Result:
        """Do the work."""
        raise NotImplementedError


class StartIn(OperationIn):
    """Start the pipeline, and wait until every query has made progress."""

    kind: Literal["start"]

    def run(self, work: Work) -> _Result:
        pid = control.start(work.settings, work.registry, work.pipeline, on_progress=work.on_progress)
        _await_progress(work)
        return {"pipeline": work.pipeline, "pid": pid}


class StopIn(OperationIn):
    """Stop the pipeline after its current batch."""

    kind: Literal["stop"]

    def run(self, work: Work) -> _Result:
        return {"pipeline": work.pipeline, "was_running": control.stop(work.settings, work.registry, work.pipeline)}


class SnapshotIn(OperationIn):
    """Take a snapshot of every task."""

    kind: Literal["snapshot"]

    def run(self, work: Work) -> _Result:
        return {"pipeline": work.pipeline, "tasks": snapshots.take_all(work.registry, work.pipeline, work.on_progress)}


class RecoverIn(OperationIn):
    """Restart the pipeline from its last commit, and wait until every query has made progress."""

    kind: Literal["recover"]

    def run(self, work: Work) -> _Result:
        target = work.settings, work.registry, work.pipeline
        done = recover.recover(*target, recover.plans_if_down(*target, work.on_progress) or [], work.on_progress)
        if done.lost:
            hint = f"`rollforward recover {work.pipeline} --dry-run` shows why"
            raise Unrecoverable("the committed state cannot be restored", tasks=", ".join(done.lost), hint=hint)
        _await_progress(work)
        return asdict(done)


class BackfillIn(OperationIn):
    """Recompute a time range. The fields are the options of `rollforward backfill`."""

    interrupted_hint = None
    kind: Literal["backfill"]
    start: _Time
    end: _Time = Field(description="Exclusive.")
    query: str | None = None
    all: bool = False
    dry_run: bool = False
    into: str = ""
    time_column: str = ""
    current_tables: bool = False
    allow_differences: list[str] = Field([], description="Each as [PIPELINE.]QUERY.")
    timeout_s: float = Field(3600.0, ge=1, le=7 * 86_400, description="How long to wait for each query.")

    def check(self, work: Work) -> None:
        if self.all and self.query is not None:
            raise InvalidInput("`all` cannot be combined with `query`")
        if self.start >= self.end:
            raise InvalidInput("time range is empty", hint="`end` is exclusive, and must be later than `start`")
        operation = self._operation()
        for query in operation.plan(work).queries:
            require_aligned(query, operation.from_ms, operation.to_ms, operation.options)

    def run(self, work: Work) -> _Result:
        operation = self._operation()
        plan = operation.plan(work)
        outcome = operation.run(work, plan)
        if len(outcome.failures) > 1:
            raise InvalidInput("\n".join(map(str, outcome.failures)))
        if outcome.failures:
            raise outcome.failures[0]
        return {
            "pipeline": work.pipeline,
            "dry_run": self.dry_run,
            "queries": [each.to_json() for each in outcome.done],
            "skipped": plan.skipped,
            "warnings": [each.warning for each in outcome.done if each.warning],
        }

    def _operation(self) -> Backfill:
        options = BackfillOptions(self.into, self.time_column, self.current_tables, tuple(self.allow_differences))
        what = _ms(self.start), _ms(self.end), self.query, self.all
        return Backfill(*what, self.dry_run, options, self.timeout_s, await_driver=True)


class RewindIn(OperationIn):
    """Take the pipeline back to a restore point. Without `at` and `before_revision`, finish an interrupted rewind."""

    interrupted_hint = "begin the same rewind again, with another idempotency key; that finishes it"
    kind: Literal["rewind"]
    at: _Time | None = None
    before_revision: int | None = Field(None, ge=1)
    revert: bool = False
    allow_repeats: bool = False
    queries: list[str] = Field([], description="Rewind only these queries. Empty for all.")
    allow_differences: list[str] = Field([], description="Queries that may lose rows, each as `[PIPELINE.]QUERY`.")
    downstream: bool = Field(False, description="Also rewind the queries that stream from its Delta tables.")
    writes: list[str] = Field(
        [], description="Tables of foreachBatch functions to restore, each as `[PIPELINE.]QUERY=TABLE[,TABLE]`."
    )
    allow_lost_edits: list[str] = Field([], description="Queries whose tables may lose the edits of others.")
    dry_run: bool = False
    previewed_revision: int | None = Field(None, ge=1, description=_PREVIEWED)
    previewed_plan: str = Field("", max_length=64, description=_PREVIEWED_PLAN)

    def check(self, work: Work) -> None:
        self._request()

    def run(self, work: Work) -> _Result:
        operation = Rewind(self._request())
        outcome = operation.plan(work) if self.dry_run else operation.run(work, self.previewed_revision)
        return {**outcome.to_json(), "dry_run": self.dry_run}

    def _request(self) -> Request:
        target = None if self.at is None else _ms(self.at), self.before_revision, self.revert
        named = tuple(self.queries), tuple(self.allow_differences)
        tables = tuple(self.writes), tuple(self.allow_lost_edits)
        return Request(*target, self.allow_repeats, *named, self.downstream, self.previewed_plan, *tables)


class RevertIn(OperationIn):
    """Deploy the code of the revision `to`, by default that of the previous one."""

    interrupted_hint = "see the pipeline's revisions in `rollforward status` before you begin it again"
    kind: Literal["revert"]
    to: int | None = Field(None, ge=1)
    keep_undelivered: bool = False
    allow_differences: list[str] = Field([], description="Queries that may get back an aggregate without its history.")
    dry_run: bool = False
    previewed_revision: int | None = Field(None, ge=1, description=_PREVIEWED)

    def run(self, work: Work) -> _Result:
        operation = Revert(self.to, self.keep_undelivered, tuple(self.allow_differences))
        plan = operation.plan(work, self.previewed_revision)
        row = plan.row if self.dry_run else operation.run(work, plan)
        changed = row.revision != plan.row.revision
        return {**plan.to_json(), "dry_run": self.dry_run, "changed": changed, "revision": row.revision}


AnyOperationIn = Annotated[
    StartIn | StopIn | SnapshotIn | RecoverIn | BackfillIn | RewindIn | RevertIn, Field(discriminator="kind")
]
