"""Waits until a pipeline's deployed code has worked or failed, for `deploy --wait` and `apply --wait`. It changes nothing."""

import time
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from ops.drivers.driver_status import relevant_driver
from ops.drivers.supervision import is_steady
from ops.observability.report_text import error_text, report_text, wrapped
from ops.observability.states import Health, State
from ops.observability.verdict import RECENT_FAILURES_MAX, Verdict, verdicts
from pipelines.config.settings import Settings
from pipelines.metastore.progress import BUSY, HAS_ALL_QUERIES, LATE_S, TRIED, progress_of, report_of
from pipelines.metastore.registry import FINISHED, RUNNING, DriverRow, PipelineDefinition, Registry
from pipelines.metastore.revisions import way_back
from pipelines.metastore.stored_failure import stored_failure
from statestore.runtime.clock import Deadline

_POLL_S = 0.5
# For how long the queries must have worked. In this time a script starts its next query, and one that reads another's
# table finds its input.
_SETTLE_S = 5.0


class Result(StrEnum):
    """How a wait has ended."""

    WORKS = "works"
    NOT_RUNNING = "not running"
    FAILED = "failed"
    TIMEOUT = "timeout"


@dataclass(frozen=True)
class Trial:
    """The end of a wait. `tried` says that the revision has had input, and `idle` are the queries that have had none.

    Without `may_be_code`, it has failed for a reason that earlier code would meet too.
    """

    row: PipelineDefinition
    result: Result
    report: str
    tried: bool = False
    idle: tuple[str, ...] = ()
    may_be_code: bool = True

    @property
    def has_passed(self) -> bool:
        """Whether the command exits with 0."""
        return self.result in (Result.WORKS, Result.NOT_RUNNING)

    @property
    def undo(self) -> str:
        """The command that undoes a revision that has not passed. Empty if there is none that could help."""
        if self.has_passed or not self.may_be_code or way_back(self.row.revisions) is None:
            return ""
        return f"rollforward rewind {self.row.name} --before-revision {self.row.revisions[-1].number} --revert --downstream"

    @property
    def text(self) -> str:
        """The report, and the way back."""
        if not self.undo:
            return self.report
        number = self.row.revisions[-1].number
        only_code = f"To take back only its code: rollforward revert {self.row.name}"
        return (
            f"{self.report}\nRevision {number} stays deployed. To undo it with its results:\n  {self.undo}\n{only_code}"
        )

    def to_json(self) -> dict[str, Any]:
        about = {"result": self.result.value, "report": self.report, "idle_queries": list(self.idle)}
        return {"tried": self.tried, "wait": {**about, "undo": self.undo or None}}


@dataclass(frozen=True)
class Deploy:
    """What a command has done to the pipeline that it now waits for.

    is_new: it has made the revision, so any of its errors counts, even one that is over.
    was_running: the pipeline was marked as running. Its script may have finished since.
    start_error: why the command could not start the revision's driver.
    """

    row: PipelineDefinition
    is_new: bool
    was_running: bool
    start_error: str = ""


def await_trial(settings: Settings, registry: Registry, deploy: Deploy, deadline: Deadline) -> Trial:
    """Wait for the outcome of the deployed revision."""
    row, working_since, tried = deploy.row, None, frozenset[str]()
    while (seen := _look(settings, registry, row)) is not None:
        if not deploy.was_running and not seen.has_failed_write:
            until = "its schedule starts it" if row.start_schedule else "you start it"
            return Trial(row, Result.NOT_RUNNING, f"{row.name} is stopped, so nothing tries its code until {until}.")
        if report := seen.failure(is_new=deploy.is_new) or deploy.start_error:
            failure = seen.verdict.failure
            return Trial(row, Result.FAILED, report, tried=True, may_be_code=failure is None or failure.may_be_code)
        # A query's first rows may be the next one's first input.
        working_since = (working_since or time.monotonic()) if seen.is_working and seen.tried == tried else None
        tried = seen.tried
        is_settled = working_since is not None and (seen.is_steady or time.monotonic() >= working_since + _SETTLE_S)
        is_last_look = seen.is_working and not seen.is_in_first_batch and deadline.has_passed
        if seen.has_finished or (is_settled and not seen.is_in_first_batch and not seen.expects_input) or is_last_look:
            return seen.passed()
        if seen.was_stopped:
            return Trial(row, Result.FAILED, f"{row.name} was stopped during the wait.", may_be_code=False)
        if deadline.has_passed:
            waited = f"Revision {row.revision} has not finished a batch of every query in time."
            return Trial(row, Result.TIMEOUT, f"{waited}\n{report_text(seen.verdict)}", tried=bool(seen.tried))
        time.sleep(_POLL_S)
    return Trial(row, Result.FAILED, f"{row.name} was replaced or dropped during the wait.", may_be_code=False)


def _look(settings: Settings, registry: Registry, row: PipelineDefinition) -> _Seen | None:
    """None if the pipeline no longer has the code of `row`."""
    # Before the verdict, which then has every error that precedes the progress in this row.
    driver = relevant_driver(registry.driver(row.name), row.deployed_at)
    verdict, now = verdicts(settings, registry, [row.name]).get(row.name), registry.find(row.name)
    if verdict is None or now is None or now.deployed_at != row.deployed_at:
        return None
    return _Seen(now, verdict, driver) if now.revisions[-1].number == row.revisions[-1].number else None


class _Seen:
    """One look at the pipeline. The driver of an earlier revision proves nothing, for or against."""

    def __init__(self, row: PipelineDefinition, verdict: Verdict, driver: DriverRow | None) -> None:
        self._row, self.verdict = row, verdict
        is_current = driver is not None and (driver.revision or 1) >= row.revisions[-1].number
        self._driver = driver if is_current else None
        self._report = report_of(self._driver)
        self._queries = progress_of(self._driver)
        self.tried = frozenset(self._report.get(TRIED, ()))

    def failure(self, *, is_new: bool) -> str:
        """The report of the revision's failure; empty if it has had none that counts."""
        verdict = self.verdict
        # A retry has an error of this revision before it counts as a failure.
        revision = verdict.failure and verdict.failure.error.revision
        is_own = bool(verdict.failure_times) or (revision or 0) >= self._row.revisions[-1].number
        if self.has_failed_write or (verdict.health is Health.FAILING and is_own):
            return report_text(verdict)
        if verdict.failure_times and (is_new or verdict.recent_failures >= RECENT_FAILURES_MAX):
            return self._past_failure()
        return ""

    def _past_failure(self) -> str:
        stored = stored_failure(self._driver, self._row.deployed_at)
        error = None if stored is None else stored.error or stored.past_error
        opening = wrapped(f"{self._row.name} has failed in revision {self._row.revision}, and was restarted.")
        return opening if error is None else f"{opening}\n{error_text(error, indent=2)}"

    @property
    def has_failed_write(self) -> bool:
        """Whether a function of the revision has caught the error of a write."""
        return self._driver is not None and self.verdict.has_failed_write

    @property
    def is_steady(self) -> bool:
        """Whether its driver has long been running."""
        return self._driver is not None and is_steady(self._driver)

    @property
    def was_stopped(self) -> bool:
        """Whether someone has stopped it, and not its script by finishing."""
        return not self._row.is_wanted and self.verdict.state is State.STOPPED

    @property
    def has_finished(self) -> bool:
        """Whether the revision's script has run to its end."""
        return self._driver is not None and self._driver.state == FINISHED and self.verdict.state is State.FINISHED

    @property
    def is_working(self) -> bool:
        """Whether every query has finished a batch or found no input, and the pipeline is not failing."""
        if self._driver is None or self._driver.state != RUNNING or self.verdict.health is Health.FAILING:
            return False
        has_all = self._report.get(HAS_ALL_QUERIES, True) and bool(self._queries)
        return has_all and all(facts.has_progressed for facts in self._queries)

    @property
    def is_in_first_batch(self) -> bool:
        """Whether a query that had found no input is now processing some."""
        return bool(set(self._report.get(BUSY, ())) - self.tried)

    @property
    def expects_input(self) -> bool:
        """Whether input has since arrived for a query that had found none, and its next trigger is near."""
        waiting = {each.query for each in self.verdict.lag.queries if each.offsets}
        return any(each.query in waiting - self.tried and each.interval_s <= LATE_S for each in self._queries)

    def passed(self) -> Trial:
        """The outcome of a revision that works."""
        idle = tuple(facts.query for facts in self._queries if facts.query not in self.tried)
        report = f"Revision {self._row.revision} of {self._row.name} {'has finished' if self.has_finished else 'is running'}."
        if not self.tried:
            report += " No input has tried its code yet."
        elif idle:
            report += f" No input has tried {', '.join(idle)} yet."
        if self.verdict.health is Health.WARNING:
            report += f"\n{report_text(self.verdict)}"
        return Trial(self._row, Result.WORKS, report, bool(self.tried), idle)
