"""The rules that give a pipeline its health, with a headline and a cause. `verdict.py` has their order."""

import re
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ops.drivers.driver_status import STOPPING, PipelineStatus, is_up, standbys_text
from ops.drivers.recovery_status import STALLED_S_MAX, running_restore
from ops.drivers.restarts import RestartRow
from ops.observability.failure import restart_error
from ops.observability.lag import PipelineLag
from ops.observability.stalls import JudgedQuery
from ops.observability.states import FAILED, NEVER_STARTED, RECOVERING, STARTING, Health, State
from ops.terminal.output import counted, duration
from ops.undo.progress import UndoProgress
from pipelines.config.settings import Settings
from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.membership import WAYS_ON
from pipelines.metastore.progress import LATE_S, Condition, Trouble, judge
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import FINISHED, RUNNING, DriverRow, PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import (
    DISCARDED_DEFINITION,
    SHARED_NAME,
    UNDO_LIMITS,
    StandingWarning,
)
from pipelines.metastore.stored_failure import StoredFailure
from pipelines.metastore.trust_table import Authenticity, not_authenticated
from pipelines.metastore.validate import DESIRED
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.differences import difference_warning

_ERROR_FIELD = re.compile(r" error=`(.*?)`(?= \w+=`|; |$)", re.DOTALL)
# How long a pipeline may wait for a driver, and how long a driver may take to start, before it counts as failing.
WAITING_S_MAX = 120.0
STARTING_S_MAX = 600.0
# After this long, the command of an unfinished rewind has probably been killed.
REWINDING_S_MAX = 1800.0


def driver_state(
    seen: PipelineStatus, *, recovering: bool, agent_down: str = "", pending: str = "", full_disk: Path | None = None
) -> tuple[State, str]:
    """A pipeline's state and its cause, as far as the driver's row shows them."""
    error = f" Last error: {seen.error}" if seen.error else ""
    if seen.desired != RUNNING:
        if pending:
            return State.STOPPING if seen.alive else State.STOPPED, pending
        if seen.alive:
            return State.STOPPING, "The driver is finishing its batch."
        if seen.state == FINISHED:
            return State.FINISHED, "The script has ended."
        if seen.state == NEVER_STARTED:
            return State.NEVER_STARTED, "It processes no records until you start it."
        return State.STOPPED, f"It was stopped, and processes no records until you start it.{error}"
    if seen.state == RUNNING and not seen.needs_recovery:
        where = f", under {seen.where}" if seen.where else ""
        return State.RUNNING, sentence(seen.error) or f"The driver has pid {seen.pid}{where}."
    if agent_down and (seen.needs_recovery or not seen.alive):
        return State.FAILED, f"No driver can be started: {agent_down}. Start `rollforward agent`.{error}"
    if recovering:
        return State.RECOVERING, f"The driver is being restarted.{error}"
    if seen.state == "fenced":
        return State.FAILED, "Another driver took over this pipeline. Stop that driver, then start the pipeline again."
    if seen.needs_recovery:
        if seen.state == FAILED and seen.error:
            return State.FAILED, sentence(seen.error)
        if any(judge(facts) is Condition.HUNG for facts in seen.progress):
            return State.FAILED, sentence(seen.needs_recovery)
        disk = f" The disk of {full_disk} is full: free space there." if full_disk else ""
        return State.FAILED, f"The driver {'stopped sending heartbeats' if seen.alive else 'died'}.{disk}{error}"
    if seen.state == RECOVERING:
        return State.RECOVERING, "The driver is restoring its stores."
    if seen.state == STOPPING:
        return State.STOPPING, "The driver is finishing its batch."
    return State.STARTING, "The driver is starting." if seen.alive else "Waiting for a driver to be started."


# A health with its headline and cause, or None if the rule does not apply.
Outcome = tuple[Health, str, str] | None


class DriverFails(NamedTuple):
    """An outcome whose cause is the error or death of this driver or its predecessor."""

    health: Health = Health.FAILING
    headline: str = "Failing"
    cause: str = ""


def untrusted(row: PipelineDefinition, seen: PipelineStatus, *, is_member: bool) -> Outcome:
    """A pipeline that cannot be started with this database."""
    if is_member and row.authenticity is not Authenticity.UNKNOWN:
        return None
    health = Health.FAILING if seen.desired == RUNNING and not seen.alive else Health.WARNING
    if not is_member:
        return (
            health,
            "Read-only here",
            f"This machine is not a member of the service, and starts no driver: {WAYS_ON}.",
        )
    cause = f"Its definition is not authenticated here, so no driver starts: {not_authenticated(row.name).hint}."
    return health, "Not authenticated", cause


def started_elsewhere(row: PipelineDefinition, driver: DriverRow | None, started: Collection[str]) -> Outcome:
    """A pipeline that another database has started."""
    if driver is not None or row.name not in started:
        return None
    cause = (
        "It was started with another database, so its driver cannot be seen from here. "
        f"If it has none, or to move it to this machine, run `rollforward start {row.name}`."
    )
    return Health.FAILING, "Without a driver here", cause


def ignoring_definition(row: PipelineDefinition, state: str) -> Outcome:
    """A pipeline that keeps its code in spite of a newer definition."""
    if row.authenticity is not Authenticity.KEPT:
        return None
    cause = (
        f"The command log has a definition that is not authenticated, so it keeps revision {row.revision}. "
        "Discard that by deploying the right code from here, or review and accept it with `rollforward join`."
    )
    return Health.WARNING, f"{state.capitalize()}, ignoring a definition", cause


def rewinding(row: PipelineDefinition, progress: UndoProgress | None, cause: str, kafka: str) -> Outcome:
    """A pipeline that a rewind holds, or is about to. That has no `progress` if it uses another database."""
    if progress is not None and progress.is_running:
        return Health.WARNING, "Undoing", f"The undo is at {progress.text}. {kafka}"
    if row.rewind is None:
        return None
    if progress is not None and not row.rewind["has_failed"]:
        finish = f"Finish it with `rollforward rewind {row.name}`. Until then the pipeline cannot start."
        return Health.FAILING, "In an interrupted rewind", f"It was interrupted at {progress.text}. {finish} {kafka}"
    is_stuck = row.rewind["has_failed"] or time.time() - row.rewind["began_at"] > REWINDING_S_MAX
    return Health.FAILING if is_stuck else Health.WARNING, "In an unfinished rewind", f"{cause} {kafka}"


def awaiting_undo(row: PipelineDefinition) -> Outcome:
    """A pipeline that was stopped for the preview of an undo."""
    cause = (
        "It was stopped for the preview of an undo, and processes no records. "
        f"Confirm that preview, or keep its code with `rollforward start {row.name}`."
    )
    return (Health.WARNING, "Stopped for an undo", cause) if row.awaits_undo else None


def stopped(seen: PipelineStatus, state: str, cause: str, kafka: str) -> tuple[Health, str, str]:
    """A pipeline that is not marked as running."""
    if state == State.STOPPED and seen.trouble == Trouble.NO_POINTS:
        return Health.WARNING, "Stopped, without a restore point", f"{sentence(seen.error)}. {kafka}"
    return Health.STOPPED, state.capitalize(), f"{cause} {kafka}"


def more_urgent(first: Outcome, second: Outcome) -> Outcome:
    """The first, unless only the second is failing."""
    is_hidden = (
        first is not None and second is not None and first[0] is not Health.FAILING and second[0] is Health.FAILING
    )
    return second if is_hidden else first or second


def with_error(outcome: tuple[Health, str, str], seen: PipelineStatus) -> tuple[Health, str, str]:
    """A warning about something else, after the driver's error."""
    health, headline, cause = outcome
    if health is not Health.WARNING or not seen.error or seen.error in cause or sentence(seen.error) in cause:
        return outcome
    return health, headline, f"Last error: {ErrorRecord.from_text(seen.error).summary.removesuffix('.')}. {cause}"


def with_restore(failure: Outcome, seen: PipelineStatus, driver: DriverRow | None, earlier: Outcome) -> Outcome:
    """Add a running restore to the failure, if there is either. A restore may take any time, as long as it advances."""
    restore = running_restore(driver)
    if restore is None or not is_up(seen):
        return failure
    failure = failure or earlier
    progress = f"The driver is restoring its stores: {restore.text}."
    if restore.is_stuck:
        progress = (
            f"The restore of its stores has been stuck at {restore.percent} % for over {duration(STALLED_S_MAX)}. "
            "See `rollforward runbook RollforwardRecoverySlow`."
        )
    elif failure is None:
        return Health.WARNING, "Recovering", progress
    elif isinstance(failure, DriverFails):
        return DriverFails(cause=f"{failure.cause.rstrip('.')}. {progress}")
    return Health.FAILING, "Failing", progress if failure is None else f"{failure[2].rstrip('.')}. {progress}"


def failing(seen: PipelineStatus, state: str, cause: str, kafka: str) -> Outcome:
    """An outage of Kafka, or a driver that has failed or is retrying."""
    if state == FINISHED:
        return None
    if kafka:
        return Health.FAILING, "Failing", kafka
    if state == FAILED:
        return DriverFails(cause=cause) if seen.needs_recovery else (Health.FAILING, "Failing", cause)
    return DriverFails(cause=sentence(seen.error)) if is_retrying(seen) else None


def is_retrying(seen: PipelineStatus) -> bool:
    """Whether a live driver reports that its attempts fail, and not only that it waits or is slowed down."""
    return is_up(seen) and seen.trouble == Trouble.RETRYING


def unresolved(seen: PipelineStatus, state: str, failures: StoredFailure | None, restart: RestartRow | None) -> Outcome:
    """An error after which its query has neither finished a batch nor found no input."""
    if state == FINISHED or failures is None or failures.error is None:
        return None
    # The texts name the fault of a dependency, which the record does not.
    text = seen.error if seen.state == FAILED else failures.error.summary
    if restart is not None and restart.detected_at >= max(failures.times, default=0.0):
        text = restart_error(restart)
    if restart is not None and state in (STARTING, RECOVERING):
        return DriverFails(cause=f"{sentence(text)} (restart {restart.attempt} is in progress)")
    return DriverFails(cause=f"{sentence(text)} (no batch has finished since)")


def stuck_start(
    registry: Registry,
    row: PipelineDefinition,
    state: str,
    seen: PipelineStatus,
    driver: DriverRow | None,
    attempt: RestartRow | None,
) -> Outcome:
    """A start that has failed before it had a driver, or that takes too long."""
    if state not in (STARTING, RECOVERING):
        return None
    if driver is not None and is_up(seen):
        took_s = driver.heartbeat_at - driver.started_at
        cause = f"The driver has been starting for over {duration(STARTING_S_MAX)}. See `rollforward logs {row.name}`."
        return (Health.FAILING, "Failing", cause) if seen.state == STARTING and took_s > STARTING_S_MAX else None
    with registry.engine.connect() as connection:
        wanted_at = Snapshot(connection).written_at(DESIRED, row.name)
    since = max(row.deployed_at, wanted_at, 0.0 if driver is None else driver.heartbeat_at)
    if attempt is not None and attempt.error and attempt.detected_at >= since:
        return Health.FAILING, "Failing", sentence(attempt.error)
    if time.time() - since <= WAITING_S_MAX:
        return None
    advice = f"Check the agent or Dagster's sensors, or run `rollforward start {row.name}`."
    return Health.FAILING, "Failing", f"No driver has started for over {duration(WAITING_S_MAX)}. {advice}"


def standing(
    row: PipelineDefinition, otherwise: tuple[Health, str, str], warnings: Sequence[StandingWarning]
) -> Outcome:
    """The oldest standing warning of a pipeline that has no other problem. It also counts while that is stopped."""
    health, headline, _ = otherwise
    if not warnings or health not in (Health.OK, Health.STOPPED):
        return None
    subjects = {
        DISCARDED_DEFINITION: "after discarding a definition",
        SHARED_NAME: "with a name that another service has",
        **dict.fromkeys(UNDO_LIMITS, "with a limit on undo"),
    }
    first = min(warnings, key=lambda each: each.kind in UNDO_LIMITS)
    subject = subjects.get(first.kind, "with rows to repair")
    return Health.WARNING, f"{headline}, {subject}", first.describe(row.name)


def moved(row: PipelineDefinition, state: str) -> Outcome:
    """A query whose sink or checkpoint is not the one that its deploy saw."""
    stored = row.script["queries"] if row.script and state in (RUNNING, FINISHED) else ()
    how = next(filter(None, (QueryRecord(**query).moved for query in stored if "in_use" in query)), "")
    cause = f"Query {how}. Check its variables, files and relative paths; then deploy it again and restart it."
    return (Health.WARNING, f"{state.capitalize()}, not as deployed", cause) if how else None


def differing(row: PipelineDefinition, state: str) -> Outcome:
    """The queries that stay on the engine with their state, although their results can differ from Spark's."""
    stored = row.script["queries"] if row.script else ()
    texts = (difference_warning(query["name"], query.get("differences")) for query in stored)
    cause = " ".join(f"Query {text}." for text in texts if text)
    return (Health.WARNING, f"{state.capitalize()}, differs from Spark", cause) if cause else None


def warning(
    settings: Settings,
    seen: PipelineStatus,
    state: str,
    cause: str,
    lag: PipelineLag,
    letters: Mapping[str, int] | None,
    queries: Collection[JudgedQuery],
    *,
    has_old_input: bool,
) -> Outcome:
    """The most serious trouble of a pipeline that is not failing."""
    headline = state.capitalize()
    silent = [facts for facts, condition in queries if condition >= Condition.LATE and facts.silent_s]
    if silent:
        # The line is left out, because it changes while a function polls.
        names = ", ".join(facts.query for facts in silent)
        cause = f"Query {names} has made no progress for over {duration(min(LATE_S, silent[0].first_allowance_s))}."
        return (
            Health.WARNING,
            "Running, no recent batch",
            f"{cause} See `rollforward runbook RollforwardCommitStalled`.",
        )
    if overdue := ", ".join(facts.query for facts, _ in queries if facts.is_overdue):
        cause = f"A batch of {overdue} is busy, but has run far longer than its usual ones."
        runbook = "See `rollforward runbook RollforwardCommitStalled`."
        return Health.WARNING, "Running, in an overdue batch", f"{cause} {runbook}"
    if state == FINISHED and seen.trouble == Trouble.NO_POINTS:
        return Health.WARNING, "Finished, without a restore point", sentence(seen.error)
    if state == FINISHED and seen.error:
        return Health.WARNING, "Finished, a write failed", sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.FAILED_WRITE:
        return Health.WARNING, f"{headline}, a write fails", sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.THROTTLED:
        return Health.WARNING, f"{headline}, throttled", sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.UNTRIMMED:
        return Health.WARNING, f"{headline}, cannot trim a topic", sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.NO_POINTS:
        return Health.WARNING, f"{headline}, without new restore points", sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.SPLIT:
        return Health.WARNING, f"{headline}, with split triggers", sentence(seen.error)
    if state not in (RUNNING, FINISHED):
        return Health.WARNING, headline, cause
    if state == RUNNING and seen.error:
        return Health.WARNING, "Waiting for input", cause
    if late := ", ".join(facts.query for facts, condition in queries if condition >= Condition.LATE):
        cause = f"Input is waiting, but the next batch of {late} is over {duration(LATE_S)} late."
        return Health.WARNING, "Running, no recent batch", f"{cause} See `rollforward logs {seen.pipeline}`."
    age_s_max = settings.check_output_age_s_max
    if long := ", ".join(facts.query for facts, _ in queries if facts.open_s > age_s_max):
        return Health.WARNING, "Running, in a long batch", f"A batch of {long} has run for over {duration(age_s_max)}."
    if letters and sum(letters.values()) > settings.check_dead_letters_max:
        return Health.WARNING, f"{headline}, with dead letters", letters_cause(seen.pipeline, letters)
    if state == RUNNING and (has_old_input or (lag.offsets or 0) > settings.check_lag_records_max):
        return Health.WARNING, "Running, far behind", f"Its input has a backlog. {cause}"
    if state == RUNNING and any(standby["state"] != "ready" for standby in seen.standbys):
        return Health.WARNING, "Running, standbys not ready", f"Standbys: {standbys_text(seen.standbys)}."
    return None


def letters_cause(pipeline: str, reasons: Mapping[str, int]) -> str:
    """One line about a pipeline's recent dead letters, with the most frequent reason and the command that lists them."""
    total = sum(reasons.values())
    reason = max(reasons, key=reasons.__getitem__)
    if len(reasons) > 1:
        reason = f"mostly {reason}" if reasons[reason] > total / 2 else f"{len(reasons)} reasons, such as {reason}"
    count = counted(total, "dead letter")
    return f"{count} in the last 24 hours: {reason}. List them with `rollforward dead-letters {pipeline}`."


def sentence(error: str) -> str:
    """A driver's error with a capital, and with its field `error`, which holds the root cause, as part of the text."""
    text = _ERROR_FIELD.sub(r": \1", error)
    return text[:1].upper() + text[1:]
