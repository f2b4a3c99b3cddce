"""The interface of a sink from which a rewind can remove rows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from pipelines.delivery.base import without_secrets
from statestore.errors import InvalidInput

# What a sink held at a restore point, as JSON. Every mark has "log", "url" and the query's "identity".
Mark = Mapping[str, Any]
LATER_POINT = "choose a later time, or correct the rows with `rollforward backfill`"


class Restorable(Protocol):
    """A sink's folder or table. `owner` is "pipeline/query", and `checkpoint` is that of a query on Spark."""

    def mark(self, identity: str, batch: int | None) -> dict[str, Any]:
        """The format's own fields of a mark. It leaves out the batches that a query on Spark wrote after `batch`."""
        ...

    def collect(self, retention_s: float) -> None:
        """Delete what was removed longer ago than this."""
        ...

    def check(self, mark: Mark, owner: str, checkpoint: str | None) -> str:
        """Say what `restore` would do, or raise `InvalidInput`. It changes nothing, and the query may be running."""
        ...

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        """Whether its rows may differ from those at the mark, so that `restore` has work."""
        ...

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        """Remove what the stopped query wrote after the mark, and say how to read it. It can be repeated."""
        ...


def not_restorable(url: str, reason: str, **fields: object) -> InvalidInput:
    """The refusal to restore the sink at `url`."""
    return InvalidInput(
        "the sink cannot be restored to this point",
        sink=without_secrets(url),
        reason=reason,
        **fields,
        hint=LATER_POINT,
    )
