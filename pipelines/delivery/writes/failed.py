"""Keeps track of the writes whose errors a `foreachBatch` function has caught. Their batches count as done."""

from collections.abc import Callable, Mapping

import structlog

log = structlog.get_logger()
# A function may never write to a failed target again, for example if its path has the batch id.
_CLEAN_BATCHES = 10
_TARGETS_MAX = 50
_ERROR_CHARS_MAX = 600


class FailedWrites:
    """The failing writes of one query. `warning` describes the latest, and is empty if there is none."""

    def __init__(self, query: str, masked: Callable[[str], str] = str) -> None:
        self.warning = ""
        self._query = query
        self._masked = masked
        # By target, the latest last.
        self._warnings: dict[str, str] = {}
        self._clean_batches = 0

    def add_batch(self, batch_id: int, outcomes: Mapping[str, str]) -> None:
        """Record a batch whose function has returned. `outcomes` has each target's error, or ""."""
        if not outcomes:
            return
        for target, error in outcomes.items():
            self._warnings.pop(target, None)
            if error:
                self._add_failure(batch_id, target, error)
        self._clean_batches = 0 if any(outcomes.values()) else self._clean_batches + 1
        if self._clean_batches >= _CLEAN_BATCHES:
            self._warnings.clear()
        self.warning = next(reversed(self._warnings.values()), "")

    def _add_failure(self, batch_id: int, target: str, error: str) -> None:
        shown = self._masked(target)
        cause = " ".join(self._masked(error).split())[:_ERROR_CHARS_MAX]
        log.warning("foreachBatch caught a failed write", query=self._query, batch=batch_id, target=shown, error=cause)
        self._warnings[target] = (
            f"query {self._query} cannot write to {shown}. "
            f"Its foreachBatch function catches the error, so the batch is not retried: {cause}"
        )
        if len(self._warnings) > _TARGETS_MAX:
            del self._warnings[next(iter(self._warnings))]
