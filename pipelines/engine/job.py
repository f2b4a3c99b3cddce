"""What a batch has staged, for the driver to commit."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class TaskResult:
    """One task's staged attempt, which the driver may commit.

    `rows` counts the staged rows other than dead letters, and `dead` the dead letters. `dropped` counts each late
    record once for every window that it missed.
    """

    task: int
    attempt: int
    rows: int
    dropped: int
    dead: int = 0


@dataclass(frozen=True)
class StagedBatch:
    """What a successful job has read and staged.

    `undecodable` counts the records that could not be decoded. `values` counts the records with a non-null value, and
    `read_bytes` is the total size of those values. `by_spark` is false if the batch needed no Spark job.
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
