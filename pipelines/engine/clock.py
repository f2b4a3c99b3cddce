"""A stage's clock. It runs in the driver, and decides each batch's time and when a batch is needed without input."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pipelines.operators.base import DUE_MS, PENDING

# What a stage keeps from one batch to the next, in the batch's "done" record. Empty before the first batch.
Progress = Mapping[str, int]


class Clock:
    """A clock without watermarks, which follows the tasks' `PENDING` and `DUE_MS` notes. Subclass it to add them."""

    def marks(self, before: Progress, upstream: Progress | None) -> dict[str, int]:
        """The next batch's `BatchTime.marks`. `upstream` is the stage before this one, after that same batch."""
        return {}

    def progress(
        self, before: Progress, marks: Mapping[str, int], notes: Sequence[Mapping[str, int]]
    ) -> dict[str, int]:
        """The progress after a batch, from its marks and the committed notes of all tasks."""
        found = {}
        if any(task.get(PENDING, 0) > 0 for task in notes):
            found[PENDING] = 1
        due = [task[DUE_MS] for task in notes if task.get(DUE_MS, -1) >= 0]
        if due:
            found[DUE_MS] = min(due)
        return found

    def is_due(self, progress: Progress, now_ms: int) -> bool:
        """Whether the query needs a batch now, even if there is no input."""
        return PENDING in progress or progress.get(DUE_MS, now_ms + 1) <= now_ms
