"""Recognizes the dead letters that need no more action."""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import TYPE_CHECKING

from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import PipelineDefinition, Registry

if TYPE_CHECKING:
    from pipelines.reads.dead_letters import Letter


def handled_letters(row: PipelineDefinition, registry: Registry) -> Callable[[Letter], bool]:
    """A test of whether a dead letter was replayed, or is a late row that was backfilled."""
    applied = Recomputes(registry.engine).applied(row.name, since=row.deployed_at)
    if not applied:
        return itemgetter("replayed")
    # Imported late, because it loads the engine, which would slow down `status`.
    from ops.actions.late_rows import backfilled_letters

    is_backfilled = backfilled_letters(row, applied)
    return lambda letter: bool(letter["replayed"]) or is_backfilled(letter)
