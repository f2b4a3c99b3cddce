"""The column `failure` of a driver's row. Each driver takes it over, so an error outlasts the restarts that it causes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.registry import DEAD, DriverRow


@dataclass(frozen=True)
class StoredFailure:
    """What the drivers of one revision know about its failure. Times are in Unix seconds.

    revision_at: when the revision's first driver started; None if that driver did not record it.
    error: the latest one, until its query makes progress again.
    since: the time of the first error after the last progress.
    raised_by: the `process_started` of the driver that had the error.
    """

    deployed_at: float
    revision: int | None
    revision_at: float | None = None
    error: ErrorRecord | None = None
    since: float | None = None
    raised_by: float | None = None

    def with_error(self, error: ErrorRecord, *, raised_by: float, now: float) -> StoredFailure:
        error = replace(error, revision=self.revision)
        return replace(self, error=error, since=self.since or now, raised_by=raised_by)

    def without_error(self) -> StoredFailure:
        return replace(self, error=None, since=None, raised_by=None)

    def is_over(self, progressed: Mapping[str, bool]) -> bool:
        """Whether a running driver is past the error. `progressed` has each query's `has_progressed`."""
        return self.error is None or progressed.get(self.error.query, all(progressed.values()))

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "error": self.error and self.error.to_json()}


def stored_failure(driver: DriverRow | None, deployed_at: float) -> StoredFailure | None:
    """What the row holds about this deployment, in the driver's revision."""
    if driver is None or not (stored := driver.failure):
        return None
    if (stored["deployed_at"], stored["revision"]) != (deployed_at, driver.revision):
        return None
    return StoredFailure(**{**stored, "error": stored["error"] and ErrorRecord.from_json(stored["error"])})


def own_error(driver: DriverRow, stored: StoredFailure | None) -> ErrorRecord | None:
    """The record of the row's `error`. None if there is only the text, as after a kill."""
    if stored is None or stored.raised_by != driver.process_started or driver.state == DEAD:
        return None
    return stored.error


def inherited(earlier: DriverRow | None, *, deployed_at: float, revision: int | None, now: float) -> StoredFailure:
    """What a new driver starts with, given its predecessor's row."""
    if earlier is None or earlier.revision != revision:
        return StoredFailure(deployed_at, revision, revision_at=now)
    stored = stored_failure(earlier, deployed_at) or StoredFailure(deployed_at, revision)
    return stored if earlier.state == "failed" and own_error(earlier, stored) else stored.without_error()
