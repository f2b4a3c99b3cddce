"""What a batch has staged, for the driver to commit."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class TaskResult:
    """One task's staged attempt: what the driver may commit.

    `rows` are those that are no dead letters; `dropped` counts windows that records came too late for.
    """

    task: int
    attempt: int
    rows: int
    dropped: int
    dead: int = 0


@dataclass(frozen=True)
class StagedBatch:
    """What a successful job has read and staged. `undecodable` records could not be read; `read_bytes` are those of the `values`.

    `values` leaves out records whose value is null. `by_spark` is false where no job was needed.
    """

    records: int
    undecodable: int
    results: tuple[TaskResult, ...]
    values: int = 0
    read_bytes: int = 0
    by_spark: bool = True

    def letters(self, *, is_retry: bool) -> int:
        """How many dead letters the batch has.

        On a retry, tasks that have committed stage nothing, so the records that did not decode are the better estimate.
        """
        staged = sum(result.dead for result in self.results)
        return max(staged, self.undecodable) if is_retry else staged
