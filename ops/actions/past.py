"""`recover --at` for a whole pipeline, and the check that a pipeline is stopped before that, a reset or a clone."""

from __future__ import annotations

from ops.drivers import control
from ops.machine.environment import Progress
from ops.machine.small_session import session
from pipelines.admin.past_commit import Rewound
from pipelines.admin.recover_at import chosen, one_by_one, recover_at
from pipelines.admin.stages import abort_open, stages_of
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedStage
from pipelines.metastore.embedded import require_current
from pipelines.metastore.registry import STOPPED, Registry
from statestore.errors import InvalidInput


def recover_all_at(
    registry: Registry,
    settings: Settings,
    pipeline: str,
    query: str | None,
    *,
    batch: int | None,
    at_ms: int | None,
    dry_run: bool,
    on_progress: Progress,
) -> list[Rewound]:
    """Take a stopped pipeline's queries back. A dry run only checks that this is possible, and is allowed while it runs.

    Queries go back one at a time. If this is interrupted between two, run it again.
    """
    if not dry_run:
        require_stopped(settings, registry, pipeline)
    found = chosen(registry.pipeline(pipeline), query, batch)
    if not dry_run and len(found) > 1:
        for one in found:
            abort_open(stages_of(one, registry), settings)
        # Dry-run all queries first, so that none is changed if one is rejected.
        recover_all_at(
            registry, settings, pipeline, query, batch=batch, at_ms=at_ms, dry_run=True, on_progress=on_progress
        )

    def taken_back(one: DeployedStage) -> Rewound:
        return recover_at(
            one, settings, registry, batch=batch, at_ms=at_ms, dry_run=dry_run, on_progress=on_progress, spark=session
        )

    return [taken_back(one) for one in found] if dry_run else one_by_one(found, taken_back)


def require_stopped(settings: Settings, registry: Registry, pipeline: str, *, hint: str = "") -> None:
    """Raise `InvalidInput` if the pipeline is running, starting or marked as running, since it could start
    mid-operation.

    The desired state is read from the command log, not from a stale copy. Raises `MetastoreDegraded` or `Unavailable`
    if that fails.
    """
    require_current(settings)
    registry.pipeline(pipeline).require_no_rewind()
    if control.is_running(settings, registry, pipeline) or registry.pipeline(pipeline).desired != STOPPED:
        hint = hint or f"run `rollforward stop {pipeline}` first"
        raise InvalidInput("pipeline is not stopped", pipeline=pipeline, hint=hint)
