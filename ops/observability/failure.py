"""What the verdict on a failing pipeline adds: the error as data, since when it fails, and the next attempt."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ops.drivers.driver_status import PipelineStatus
from ops.drivers.restarts import RestartRow
from ops.drivers.supervision import NextAttempt, next_attempt
from pipelines.host.error_record import ErrorRecord
from pipelines.host.next_steps import may_be_code, next_step
from pipelines.metastore.registry import DriverRow, PipelineDefinition
from pipelines.metastore.revisions import Revision, with_revert_step
from pipelines.metastore.stored_failure import StoredFailure, own_error
from statestore.errors import fault_in

_FAILED_DRIVER = re.compile(r"^driver \d+ failed: ")
# A failure this soon after the start of a revision is said to have begun with it.
_WITH_REVISION_S = 300.0


@dataclass(frozen=True)
class Failure:
    """The error of a pipeline's driver, which always has a hint. Times are in Unix seconds, and None if unknown.

    revision_at: when the error's revision began to run.
    attempt: the number of the restart that is in progress.
    following: the restart that a supervisor will make next.
    is_given_up: `restart_attempts_max` allows no other.
    may_be_code: the revision's code can be the cause, so that an undo may help.
    """

    error: ErrorRecord
    since: float | None = None
    revision_at: float | None = None
    attempt: int | None = None
    following: NextAttempt | None = None
    is_given_up: bool = False
    may_be_code: bool = True

    @property
    def began_with_revision(self) -> bool:
        """Whether it began soon after the first start of the error's revision."""
        if self.since is None or self.revision_at is None:
            return False
        return 0 <= self.since - self.revision_at <= _WITH_REVISION_S

    def is_of(self, revision: Revision) -> bool:
        """Whether it began with this revision, whose code can be its cause."""
        return self.began_with_revision and self.may_be_code and self.error.revision == revision.number

    def to_json(self) -> dict[str, Any]:
        return {
            **self.error.to_json(),
            "since": self.since,
            "revision_at": self.revision_at,
            "attempt": self.attempt,
            "next_attempt": self.following and self.following.number,
            "next_attempt_at": self.following and self.following.at,
            "given_up": self.is_given_up,
        }


def restart_error(restart: RestartRow) -> str:
    """The text of the error that has led to the restart."""
    return _FAILED_DRIVER.sub("", restart.cause)


def driver_failure(
    seen: PipelineStatus,
    driver: DriverRow,
    stored: StoredFailure | None,
    attempts: Sequence[RestartRow],
    *,
    attempts_max: int,
) -> Failure:
    """The failure of this driver, or of the one that it replaces. `attempts` are the restarts that count."""
    error = _error(seen, driver, stored, attempts)
    error = replace(error, hint=next_step(error, seen.pipeline))
    first_seen = attempts[0].detected_at if attempts else None if seen.alive else driver.heartbeat_at
    since = stored.since if stored and stored.since else first_seen
    fault = fault_in(seen.error or seen.needs_recovery or (attempts[-1].cause if attempts else ""))
    # The end of this driver has no restart yet, unless one is in progress.
    ends = len(attempts) + bool(seen.needs_recovery and all(each.ended_at is not None for each in attempts))
    is_code = may_be_code(error, fault, has_repeated=ends > 1)
    revision_at = stored.revision_at if stored and stored.revision == error.revision else None
    failure = Failure(error, since, revision_at, may_be_code=is_code)
    if attempts and (attempts[-1].ended_at is None or not seen.needs_recovery):
        return replace(failure, attempt=attempts[-1].attempt)
    if not seen.needs_recovery:
        return failure
    following = next_attempt(attempts, driver, attempts_max=attempts_max)
    if following is None:
        return replace(failure, is_given_up=True)
    return replace(failure, following=replace(following, at=max(following.at, driver.heartbeat_at)))


def with_way_back(failure: Failure, row: PipelineDefinition) -> Failure:
    """The failure with a revert as a further next step, if it began with the deployed code, and that can be its cause."""
    error = failure.error
    if not failure.is_of(row.revisions[-1]):
        return failure
    return replace(failure, error=replace(error, hint=with_revert_step(error.hint, row.name, row.revisions)))


def with_full_disk(failure: Failure, folder: Path) -> Failure:
    """The failure of a driver on this machine, while the disk of one of its folders is full."""
    hint = f"free space on the disk of {folder}, which is full"
    return replace(failure, error=replace(failure.error, hint=hint), may_be_code=False)


def _error(
    seen: PipelineStatus, driver: DriverRow, stored: StoredFailure | None, attempts: Sequence[RestartRow]
) -> ErrorRecord:
    if seen.error and (own := own_error(driver, stored)):
        return own
    if stored is not None and stored.error is not None and driver.heartbeat_at in stored.kills:
        # In the words that its successor will have.
        return stored.error
    if seen.needs_recovery:
        return replace(ErrorRecord.from_text(_FAILED_DRIVER.sub("", seen.needs_recovery)), revision=driver.revision)
    if stored is not None and stored.error is not None:
        return stored.error
    return ErrorRecord.from_text(seen.error or (restart_error(attempts[-1]) if attempts else "the driver has failed"))
