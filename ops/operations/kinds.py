"""The request of each kind of operation, and its work. The results are those of the commands' `--json`."""

from __future__ import annotations

import uuid
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from ops.actions import backfill, recover, snapshots
from ops.actions.sql_sinks import await_sql_sinks
from ops.drivers import control
from ops.drivers.recovery_wait import NotRecovered, await_progress
from ops.machine.environment import Progress
from ops.observability.report_text import cause_line
from ops.observability.verdict import verdicts
from ops.undo import revert, rewind
from ops.undo.plan import Request
from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.backfills import BackfillOptions, BackfillPlan
from statestore.errors import InvalidInput, Unrecoverable

_NO_PROGRESS_S = 300.0
# Without a time zone, a time is in UTC.
_Time = Annotated[datetime, AfterValidator(lambda at: at.replace(tzinfo=at.tzinfo or UTC).astimezone(UTC))]
_Result = dict[str, Any]


def _ms(at: datetime) -> int:
    return round(at.timestamp() * 1000)


@dataclass(frozen=True)
class Work:
    """What the operation `id` runs with."""

    id: str
    settings: Settings
    registry: Registry
    row: PipelineDefinition
    on_progress: Progress

    def await_progress(self) -> None:
        """Wait until every query has made progress. Raises `NotRecovered` with the pipeline's own error."""
        on_wait = partial(self.on_progress, self.row.name, "waiting for every query to make progress")
        try:
            await_progress(self.settings, self.registry, self.row, timeout_s=_NO_PROGRESS_S, on_wait=on_wait)
        except NotRecovered as error:
            verdict = verdicts(self.settings, self.registry, [self.row.name]).get(self.row.name)
            cause = error.message if verdict is None else cause_line(verdict)
            hint = f"see `rollforward status {self.row.name}`"
            raise NotRecovered(f"the pipeline makes no progress: {cause}", hint=hint) from error


class OperationIn(BaseModel):
    """A request for an operation."""

    model_config = ConfigDict(extra="forbid")
    # What to do after its server has died. None if another server continues it.
    interrupted_hint: ClassVar[str | None] = "begin it again, with another idempotency key"

    def check(self, registry: Registry, row: PipelineDefinition) -> None:
        """Raise `InvalidInput` for what is quick to see."""

    def run(self, work: Work) -> _Result:
        """Do the work."""
        raise NotImplementedError


class StartIn(OperationIn):
    """Start the pipeline, and wait until every query has made progress."""

    kind: Literal["start"]

    def run(self, work: Work) -> _Result:
        pid = control.start(work.settings, work.registry, work.row.name, on_progress=work.on_progress)
        work.await_progress()
        return {"pipeline": work.row.name, "pid": pid}


class StopIn(OperationIn):
    """Stop the pipeline after its current batch."""

    kind: Literal["stop"]

    def run(self, work: Work) -> _Result:
        return {"pipeline": work.row.name, "was_running": control.stop(work.settings, work.registry, work.row.name)}


class SnapshotIn(OperationIn):
    """Take a snapshot of every task."""

    kind: Literal["snapshot"]

    def run(self, work: Work) -> _Result:
        return {"pipeline": work.row.name, "tasks": snapshots.take_all(work.registry, work.row.name, work.on_progress)}


class RecoverIn(OperationIn):
    """Restart the pipeline from its last commit, and wait until every query has made progress."""

    kind: Literal["recover"]

    def run(self, work: Work) -> _Result:
        target = work.settings, work.registry, work.row.name
        done = recover.recover(*target, recover.plans_if_down(*target, work.on_progress) or [], work.on_progress)
        if done.lost:
            hint = f"`rollforward recover {work.row.name} --dry-run` shows why"
            raise Unrecoverable("the committed state cannot be restored", tasks=", ".join(done.lost), hint=hint)
        work.await_progress()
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

    def check(self, registry: Registry, row: PipelineDefinition) -> None:
        if self.all and self.query is not None:
            raise InvalidInput("`all` cannot be combined with `query`")
        if self.start >= self.end:
            raise InvalidInput("time range is empty", hint="`end` is exclusive, and must be later than `start`")
        for plan in self._plans(registry, row):
            backfill.require_aligned(plan, _ms(self.start), _ms(self.end), self._options)

    def run(self, work: Work) -> _Result:
        name, plans = work.row.name, self._plans(work.registry, work.row)
        run = partial(backfill.backfill, work.registry, name, from_ms=_ms(self.start), to_ms=_ms(self.end))
        run = partial(run, dry_run=self.dry_run, timeout_s=self.timeout_s, options=self._options, await_driver=True)
        done, failures = [], []
        for plan in plans:
            # A server that continues the operation derives the same id, and so joins the driver's work.
            request_id = uuid.uuid5(uuid.UUID(work.id), plan.name).hex
            try:
                done.append(run(plan, on_progress=work.on_progress, request_id=request_id, settings=work.settings))
            except InvalidInput as error:
                failures.append(error)
        if len(failures) > 1:
            raise InvalidInput("\n".join(map(str, failures)))
        if failures:
            raise failures[0]
        if not (self.dry_run or self.into):
            await_sql_sinks(
                work.settings, work.registry, work.row, [plan.name for plan in plans], self.timeout_s, work.on_progress
            )
        is_default = not (self.query or self.into)
        return {
            "pipeline": name,
            "dry_run": self.dry_run,
            "queries": [each.to_json() for each in done],
            "skipped": backfill.skipped_queries(work.row, plans) if is_default else {},
            "warnings": [each.warning for each in done if each.warning],
        }

    @property
    def _options(self) -> BackfillOptions:
        return BackfillOptions(self.into, self.time_column, self.current_tables, tuple(self.allow_differences))

    def _plans(self, registry: Registry, row: PipelineDefinition) -> list[BackfillPlan]:
        return backfill.periods_of(registry, row.name, self.query, self._options, every=self.all)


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
    dry_run: bool = False

    def check(self, registry: Registry, row: PipelineDefinition) -> None:
        self._request()

    def run(self, work: Work) -> _Result:
        action = rewind.preview if self.dry_run else rewind.rewind
        outcome = action(work.settings, work.registry, work.row.name, self._request(), work.on_progress)
        return {**outcome.to_json(), "dry_run": self.dry_run}

    def _request(self) -> Request:
        target = None if self.at is None else _ms(self.at), self.before_revision, self.revert
        return Request(*target, self.allow_repeats, tuple(self.queries), tuple(self.allow_differences))


class RevertIn(OperationIn):
    """Deploy the code of the revision `to`, by default that of the previous one."""

    interrupted_hint = "see the pipeline's revisions in `rollforward status` before you begin it again"
    kind: Literal["revert"]
    to: int | None = Field(None, ge=1)
    keep_undelivered: bool = False
    dry_run: bool = False

    def run(self, work: Work) -> _Result:
        target = work.settings, work.registry
        plan = revert.plan_revert(*target, work.row.name, to=self.to, keeps_undelivered=self.keep_undelivered)
        row = plan.row if self.dry_run else revert.revert(*target, plan, work.on_progress)
        changed = row.revision != plan.row.revision
        return {**plan.to_json(), "dry_run": self.dry_run, "changed": changed, "revision": row.revision}


AnyOperationIn = Annotated[
    StartIn | StopIn | SnapshotIn | RecoverIn | BackfillIn | RewindIn | RevertIn, Field(discriminator="kind")
]
