"""One command's hold on a pipeline's rewind.

A file lock rejects a second command on this machine. One on another machine takes the rewind over in the metastore, and
the first then fails before its next step.
"""

import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from fcntl import LOCK_EX, LOCK_NB, flock
from typing import Any

import structlog

from ops.undo.plan import Request, RewindPlan
from pipelines.config.home import in_home
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import execute, require_current
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.rewinds import require_attempt
from pipelines.metastore.statement import BEGIN, END, FAIL, PLAN, RewindStep, rewind_step
from statestore.errors import Fenced, RollforwardError, Unavailable

log = structlog.get_logger()


@contextmanager
def locked(settings: Settings, registry: Registry, pipeline: str) -> Iterator[PipelineDefinition]:
    """Keep this machine's other rewinds of the pipeline out, and give its current definition. Raises `Unavailable`."""
    with (in_home(settings.home, "locks") / f"{registry.pipeline(pipeline).name}.rewind").open("w") as file:
        try:
            flock(file, LOCK_EX | LOCK_NB)
        except BlockingIOError:
            hint = "wait for it to end"
            raise Unavailable("another command is rewinding the pipeline", pipeline=pipeline, hint=hint) from None
        require_current(settings)
        yield registry.pipeline(pipeline)


class Attempt:
    """The metastore's steps of a rewind of the definition `row`. Each raises `Fenced` after a takeover."""

    def __init__(self, settings: Settings, registry: Registry, row: PipelineDefinition, request_id: str) -> None:
        self._settings = settings
        self._registry = registry
        self._row = row
        self._request_id = request_id
        self._id = uuid.uuid4().hex
        self.has_begun = False

    def begin(self, request: Request, downstream: Iterable[PipelineDefinition] = ()) -> None:
        """Mark the pipeline and those `downstream` as stopped, and keep them so."""
        checked = {"revision": self._row.revision, "downstream": {each.name: each.revision for each in downstream}}
        self._step(BEGIN, request=request.to_json(), follows=self._row.rewind, **checked)
        self.has_begun = True

    def store(self, plan: RewindPlan) -> None:
        """Store the plan, which every later attempt then follows."""
        self._step(PLAN, plan=plan.to_json())

    def require_newest(self) -> PipelineDefinition:
        """Check that no other attempt has begun, and return the current definition."""
        require_current(self._settings)
        row = self._registry.pipeline(self._row.name)
        require_attempt(row.name, row.rewind, self._id)
        return row

    def end(self, *, is_abandoned: bool = False) -> None:
        """Release the pipelines, and mark those as running that were."""
        self._step(END, is_abandoned=is_abandoned)

    def give_up(self) -> None:
        """After an error, release the pipeline if nothing has been changed, and otherwise record the failure."""
        try:
            row = self.require_newest()
            plan = None if row.rewind is None else row.rewind["plan"]
            is_unchanged = plan is None or RewindPlan.from_json(plan).awaits_revert(row)
            self._step(END if is_unchanged else FAIL)
        except Fenced:
            return
        except RollforwardError as error:
            log.error("could not record that the rewind has failed", pipeline=self._row.name, error=str(error))

    def _step(self, action: str, **fields: Any) -> None:
        step = RewindStep(action, self._id, self._request_id, **fields)
        execute(rewind_step(self._row.name, step), self._settings)
