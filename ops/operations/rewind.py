"""The operation `rewind`. With an agent, both the plan and the changes are made on its machine."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace

from ops.machine.environment import Progress
from ops.operations.work import Work
from ops.undo import rewind
from ops.undo.checks import Checks
from ops.undo.plan import Request, RewindPlan, RewindResult
from ops.undo.progress import published
from ops.undo.rewind import Preview


@dataclass(frozen=True)
class Rewind:
    """Takes a pipeline back to restore points, or finishes its interrupted rewind."""

    request: Request

    def plan(self, work: Work) -> RewindPlan:
        """What `run` would do. Raises the same errors, except those that an `--allow` flag lifts."""
        return rewind.preview(work.settings, work.registry, work.pipeline, self.request, work.on_progress)

    def stop_for_preview(self, work: Work) -> None:
        """Stop the pipeline, so that it writes nothing until `run` starts it again. One that is stopped stays so."""
        rewind.stop_for_preview(work.settings, work.registry, work.pipeline, self.request, work.on_progress)

    @contextmanager
    def previewing(self, work: Work) -> Iterator[Preview]:
        """Like `plan`. The scripts' sessions last until the block ends, so that `run` need not start them again."""
        with rewind.previewing(work.settings, work.registry, work.pipeline, self.request, work.on_progress) as preview:
            yield preview

    def run_confirmed(self, work: Work, preview: Preview) -> RewindResult:
        """Carry out what the user has just seen."""
        confirmed = Rewind(replace(self.request, previewed_plan=preview.plan.fingerprint))
        return confirmed.run(work, preview.plan.revision, preview.checks)

    def run(self, work: Work, previewed: int | None = None, checks: Checks | None = None) -> RewindResult:
        """Carry it out. `previewed` is the revision of a plan that the user has seen, which it must still have."""
        unfinished = work.definition().rewind
        # An attempt that was killed may have made the revision.
        has_reverted = unfinished is not None and (unfinished["plan"] or {}).get("reverts_to") is not None
        with work.showing_new_code(is_overdue=has_reverted), _published(work) as on_progress:
            target = work.settings, work.registry, work.pipeline
            return rewind.rewind(*target, self.request, on_progress, previewed=previewed, checks=checks)

    def run_for_caller(self, work: Work, previewed: int | None) -> RewindResult:
        """An agent's part of `run`. It acts once for the `work`'s id, and leaves the new driver to the caller."""
        target = work.settings, work.registry, work.pipeline
        with _published(work) as on_progress:
            return rewind.restore_here(*target, self.request, work.id, on_progress, previewed=previewed)


def _published(work: Work) -> AbstractContextManager[Progress]:
    return published(work.registry.engine, work.definition(), work.run_id, work.on_progress)


def abandon(work: Work) -> bool:
    """Release a pipeline whose rewind cannot be finished. Returns whether its sinks and offsets may no longer match."""
    return rewind.abandon(work.settings, work.registry, work.pipeline)
