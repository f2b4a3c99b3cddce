"""Rewinds pipelines for the command line, and checks that a pipeline is stopped before a rewind, reset or clone."""

from __future__ import annotations

from ops.drivers import control
from ops.machine.environment import Progress
from ops.machine.testing import session
from pipelines.admin.rewind import Rewound, chosen, one_by_one, rewind
from pipelines.admin.stages import abort_open, stages_of
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedStage
from pipelines.metastore.embedded import require_current
from pipelines.metastore.registry import STOPPED, Registry
from statestore.errors import InvalidInput


def rewind_all(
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
    """Rewind a stopped pipeline's queries. A dry run only checks that this is possible, and is allowed while it runs.

    Queries are rewound one at a time. If this is interrupted between two, run it again.
    """
    if not dry_run:
        require_stopped(settings, registry, pipeline)
    found = chosen(registry.pipeline(pipeline), query, batch)
    if not dry_run and len(found) > 1:
        for one in found:
            abort_open(stages_of(one, registry), settings)
        # Dry-run all queries first, so that none is changed if one is rejected.
        rewind_all(registry, settings, pipeline, query, batch=batch, at_ms=at_ms, dry_run=True, on_progress=on_progress)

    def rewound(one: DeployedStage) -> Rewound:
        return rewind(
            one, settings, registry, batch=batch, at_ms=at_ms, dry_run=dry_run, on_progress=on_progress, spark=session
        )

    return [rewound(one) for one in found] if dry_run else one_by_one(found, rewound)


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
