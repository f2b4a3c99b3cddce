"""Decides how each pipeline is doing, and why. `status`, `top`, the HTTP API, the page and Dagster render this verdict.

The state is that of the driver. The health also takes in what a running driver does not report about itself: an outage
of Kafka, repeated restarts, stalls, dead letters and lag.
"""

import re
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

from infra.stack import Stack
from ops.drivers.driver_status import STOPPING, PipelineStatus, is_up, standbys_text, statuses
from ops.drivers.recovery_outcome import failure_times
from ops.drivers.recovery_status import STALLED_S_MAX, estimate_text, estimated_s, running_restore
from ops.drivers.restarts import RestartRow, Restarts
from ops.drivers.supervision import is_steady
from ops.mailbox.group import read_group
from ops.observability.failure import Failure, driver_failure, restart_error, with_way_back
from ops.observability.lag import PipelineLag, QueryLag, measure_lags, readable_definitions
from ops.observability.recent_letters import recent_letters
from ops.observability.stalls import JudgedQuery, judged_queries
from ops.rescaling.pending import pending_change
from ops.terminal.output import counted, duration
from pipelines.config.settings import Settings
from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.membership import WAYS_ON, is_stranger
from pipelines.metastore.progress import LATE_S, Condition, Trouble, judge
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import FINISHED, RUNNING, DriverRow, PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import (
    DISCARDED_DEFINITION,
    SHARED_NAME,
    UNDO_LIMITS,
    StandingWarning,
    StandingWarnings,
)
from pipelines.metastore.stored_failure import StoredFailure, failures_of
from pipelines.metastore.trust import started_elsewhere
from pipelines.metastore.trust_table import Authenticity, not_authenticated
from pipelines.metastore.validate import DESIRED
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.differences import difference_warning
from statestore.errors import FAULT_FIELD, Fault, fault_in

_ERROR_FIELD = re.compile(r" error=`(.*?)`(?= \w+=`|; |$)", re.DOTALL)
_KAFKA_DOWN = "Kafka does not answer."

_REFUSALS = (Fault.AUTHENTICATION, Fault.AUTHORIZATION, Fault.TLS)
# How long a pipeline may wait for a driver, and how long a driver may take to start, before it counts as failing.
WAITING_S_MAX = 120.0
STARTING_S_MAX = 600.0
# After this long, the command of an unfinished rewind has probably been killed.
REWINDING_S_MAX = 1800.0
# The alert `RollforwardPipelineFailing` fires at this many failures in this many seconds.
RECENT_FAILURES_MAX, RECENT_S = 3, 900.0


class State(StrEnum):
    """Where a pipeline's driver is in its life.

    never started ─► starting ─► recovering ─► running ─► stopping ─► stopped, or finished if a script has ended

    Any live state can lead to `failed`, from which a restart leads to `recovering`.
    """

    NEVER_STARTED = "never started"
    STARTING = "starting"
    RECOVERING = "recovering"
    RUNNING = "running"
    STOPPING = "stopping"
    STOPPED = "stopped"
    FINISHED = "finished"
    FAILED = "failed"


STARTING, RECOVERING, FAILED, NEVER_STARTED = State.STARTING, State.RECOVERING, State.FAILED, State.NEVER_STARTED


class Health(StrEnum):
    """How much attention a pipeline needs, most urgent first."""

    FAILING = "failing"
    WARNING = "warning"
    STOPPED = "stopped"
    OK = "ok"


@dataclass(frozen=True)
class Verdict:
    """A pipeline's state and health. `headline` sums them up in a few words, and `cause` is one line of plain text.

    `dead_letters` counts those of the last 24 hours that still need action, by reason; None if they cannot be read.
    `driver` is the live driver's row. `fault` is set if the cause lies with a dependency. `recovery` says how long a
    recovery would take, if that is known. `stalled` are the queries that are late, stalled or hung. `failure` is
    set if it is failing because of its driver's error or death. `warnings` are those that stand until rows are repaired.
    `has_failed_write`: the live or finished driver reports a write whose error a `foreachBatch` function has caught.
    `failure_times` are those of the deployed revision's latest failures, with kills and failed starts.
    """

    pipeline: str
    state: State
    health: Health
    headline: str
    cause: str
    lag: PipelineLag
    dead_letters: Mapping[str, int] | None
    driver: DriverRow | None = None
    fault: Fault | None = None
    recovery: str = ""
    stalled: tuple[str, ...] = ()
    failure: Failure | None = None
    warnings: tuple[StandingWarning, ...] = ()
    has_failed_write: bool = False
    failure_times: tuple[float, ...] = ()

    @property
    def recent_failures(self) -> int:
        """The number of failures in the last `RECENT_S` seconds."""
        return sum(at > time.time() - RECENT_S for at in self.failure_times)

    @property
    def problem(self) -> ErrorRecord:
        """The cause as data. It can quote records and code, so it is not for the read-only token."""
        return ErrorRecord.from_text(self.cause) if self.failure is None else self.failure.error

    @property
    def behind(self) -> str:
        """The lag for display: `caught up`, `3 min (1,204 offsets) behind`, `stalled` or `lag unknown`."""
        if self.lag.offsets:
            return f"{self.lag_text} behind"
        return self.lag_text if self.stalled or self._is_lag_known else "lag unknown"

    @property
    def lag_text(self) -> str:
        """The lag under a label. It is `caught up` only if every query's lag is known, and none has stalled."""
        if self.stalled and not self.lag.offsets:
            return "stalled"
        return self.lag.text if self.lag.offsets or self._is_lag_known else "unknown"

    def query_text(self, lag: QueryLag) -> str:
        """The `lag_text` of one query."""
        return "stalled" if lag.query in self.stalled and not lag.offsets else lag.text

    @property
    def _is_lag_known(self) -> bool:
        return all(each.offsets is not None for each in (self.lag, *self.lag.queries))

    def to_json(self) -> dict[str, Any]:
        return {
            "pipeline": self.pipeline,
            "state": self.state.value,
            "health": self.health.value,
            "headline": self.headline,
            "cause": self.cause,
            "fault": self.fault,
            "behind": self.behind,
            "lag": self.lag.offsets,
            "lag_s": self.lag.seconds,
            "dead_letters": self.dead_letters,
            "failure": self.failure and self.failure.to_json(),
            "warnings": [each.to_json(self.pipeline) for each in self.warnings],
        }


def verdicts(
    settings: Settings, registry: Registry, names: Collection[str] | None = None, *, recovering: Collection[str] = ()
) -> dict[str, Verdict]:
    """The verdict on each deployed pipeline, or on those in `names`. An outage of Kafka delays it by a few seconds.

    `recovering` are the pipelines for which the caller knows of a recovery in progress.
    """
    rows, unreadable = readable_definitions(registry, names)
    found = {
        name: Verdict(name, FAILED, Health.FAILING, "Failing", cause, PipelineLag(error=cause), None)
        for name, cause in unreadable.items()
    }
    lags = measure_lags(settings, registry, rows)
    is_kafka_down = _is_kafka_down(settings, lags)
    letters = {} if is_kafka_down else recent_letters(settings, registry, rows)
    restarts = Restarts(registry.engine).recent()
    standing = StandingWarnings(registry.engine).by_pipeline(rows)
    agents = read_group(registry, settings.agent)
    observed = statuses(registry, {row.name: row.deployed_at for row in rows})
    with registry.engine.connect() as connection:
        is_member = not is_stranger(connection)
        elsewhere = set() if settings.agent else started_elsewhere(connection)
    for row in (row for row in rows if row.name in observed):
        seen, driver = observed[row.name]
        attempts = [each for each in restarts.get((row.name, row.deployed_at), ()) if each.counts]
        latest = attempts[-1] if attempts else None
        restart = _current_restart(driver, latest)
        failures = failures_of(driver, row.deployed_at, time.time())
        pending = pending_change(row)
        state, cause = driver_state(
            seen,
            recovering=row.name in recovering or (restart is not None and restart.ended_at is None),
            agent_down=agents.problem(row.name),
            pending=pending.text if pending else "",
        )
        lag = lags[row.name]
        reasons = letters.get(row.name)
        kafka = _kafka_problem(seen, lag, is_kafka_down=is_kafka_down)
        kafka_cause = "" if kafka is None else kafka.cause
        live = driver if seen.alive else None
        queries = judged_queries(settings, registry, row, live, lag) if live and seen.state == RUNNING else []
        stalled = tuple(facts.query for facts, condition in queries if condition >= Condition.LATE)
        unresolved = _unresolved(seen, state, failures, restart)
        outcome = (
            _unknown(row, seen, is_member=is_member)
            or _rewinding(row, cause, kafka_cause)
            or _awaiting_undo(row)
            or (None if seen.desired == RUNNING else _kept(row, state))
            or _not_wanted(seen, state, cause, kafka_cause)
            or _elsewhere(row, driver, elsewhere)
            or _with_restore(_failure(seen, state, cause, kafka_cause), seen, live, unresolved)
            or _stuck_start(registry, row, state, seen, driver, latest)
            or unresolved
            or _kept(row, state)
            or _warning(settings, seen, state, cause, lag, reasons, queries)
            or _moved(row, state)
            or _differing(row, state)
            or (Health.OK, state.capitalize(), cause)
        )
        warnings = tuple(standing[row.name])
        standing_outcome = _standing(row, outcome, warnings)
        health, headline, cause = standing_outcome or outcome
        failure = None
        # Without its agent, no attempt follows, and that is the more urgent cause.
        if isinstance(outcome, _DriverFails) and driver is not None and (is_up(seen) or not agents.problem(row.name)):
            failure = driver_failure(seen, driver, failures, attempts, attempts_max=settings.restart_attempts_max)
            failure = with_way_back(failure, row)
        estimate_s = estimated_s(live)
        recovery = "" if estimate_s is None else estimate_text(estimate_s, wanted_s=settings.recovery_time_s)
        # Only a driver's or an agent's error, which is stored as text, has its fault in a field.
        fault, line = fault_in(cause), " ".join(FAULT_FIELD.sub("", cause).split())
        # A problem of Kafka is part of the cause, unless the script has finished or a standing warning takes its place.
        if kafka is not None and standing_outcome is None and (row.rewind is not None or state != FINISHED):
            fault = fault or kafka.fault
        found[row.name] = Verdict(
            *(row.name, state, health, headline, line, lag, reasons, live),
            *(fault, recovery, stalled, failure, warnings, _has_failed_write(seen, state, live)),
            failure_times(row, failures, attempts),
        )
    return dict(sorted(found.items()))


def _is_kafka_down(settings: Settings, lags: Mapping[str, PipelineLag]) -> bool:
    if not settings.bootstrap_servers:
        # The local stack's broker is a default only while it runs.
        return Stack(settings.home).broker.address is not None
    # One topic that is slow to answer is no outage.
    return all(lag.is_kafka_down for lag in lags.values())


def _has_failed_write(seen: PipelineStatus, state: State, live: DriverRow | None) -> bool:
    if state is State.FINISHED:
        return bool(seen.error) and seen.trouble != Trouble.NO_POINTS
    return live is not None and (live.progress or {}).get("trouble") == Trouble.FAILED_WRITE


class _KafkaProblem(NamedTuple):
    cause: str
    fault: Fault


def _kafka_problem(seen: PipelineStatus, lag: PipelineLag, *, is_kafka_down: bool) -> _KafkaProblem | None:
    """Why this process cannot read the pipeline's topics; None if it can."""
    if (fault := fault_in(lag.error)) is None or fault not in _REFUSALS:
        outlook = " The pipeline continues when Kafka is back." if seen.desired == RUNNING else ""
        return _KafkaProblem(f"{_KAFKA_DOWN}{outlook}", Fault.UNREACHABLE) if is_kafka_down else None
    # The driver may have other credentials, or connections from before a change.
    driver = f"The driver reports: {seen.error}" if seen.error else "The driver reports no error."
    driver = driver if seen.alive or seen.error else ""
    return _KafkaProblem(f"{_sentence(lag.error)}. This happened while reading the status. {driver}", fault)


def _current_restart(driver: DriverRow | None, latest: RestartRow | None) -> RestartRow | None:
    """The latest restart attempt, if it is in progress or has started this driver."""
    if latest is None or driver is None:
        return None
    if latest.ended_at is not None:
        return latest if driver.started_at <= latest.ended_at else None
    # A supervisor that is killed never records the end of its attempt.
    return latest if driver.started_at < latest.detected_at or not is_steady(driver) else None


def driver_state(
    seen: PipelineStatus, *, recovering: bool, agent_down: str = "", pending: str = ""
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
        return State.RUNNING, _sentence(seen.error) or f"The driver has pid {seen.pid}{where}."
    if agent_down and (seen.needs_recovery or not seen.alive):
        return State.FAILED, f"No driver can be started: {agent_down}. Start `rollforward agent`.{error}"
    if recovering:
        return State.RECOVERING, f"The driver is being restarted.{error}"
    if seen.state == "fenced":
        return State.FAILED, "Another driver took over this pipeline. Stop that driver, then start the pipeline again."
    if seen.needs_recovery:
        if seen.state == FAILED and seen.error:
            return State.FAILED, _sentence(seen.error)
        if any(judge(facts) is Condition.HUNG for facts in seen.progress):
            return State.FAILED, _sentence(seen.needs_recovery)
        return State.FAILED, f"The driver {'stopped sending heartbeats' if seen.alive else 'died'}.{error}"
    if seen.state == RECOVERING:
        return State.RECOVERING, "The driver is restoring its stores."
    if seen.state == STOPPING:
        return State.STOPPING, "The driver is finishing its batch."
    return State.STARTING, "The driver is starting." if seen.alive else "Waiting for a driver to be started."


# A health with its headline and cause, or None if the rule does not apply.
_Outcome = tuple[Health, str, str] | None


class _DriverFails(NamedTuple):
    """An outcome whose cause is the error or death of this driver or its predecessor."""

    health: Health = Health.FAILING
    headline: str = "Failing"
    cause: str = ""


def _unknown(row: PipelineDefinition, seen: PipelineStatus, *, is_member: bool) -> _Outcome:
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


def _elsewhere(row: PipelineDefinition, driver: DriverRow | None, started: Collection[str]) -> _Outcome:
    if driver is not None or row.name not in started:
        return None
    cause = (
        "It was started with another database, so its driver cannot be seen from here. "
        f"If it has none, or to move it to this machine, run `rollforward start {row.name}`."
    )
    return Health.FAILING, "Without a driver here", cause


def _kept(row: PipelineDefinition, state: str) -> _Outcome:
    if row.authenticity is not Authenticity.KEPT:
        return None
    cause = (
        f"The command log has a definition that is not authenticated, so it keeps revision {row.revision}. "
        "Discard that by deploying the right code from here, or review and accept it with `rollforward join`."
    )
    return Health.WARNING, f"{state.capitalize()}, ignoring a definition", cause


def _rewinding(row: PipelineDefinition, cause: str, kafka: str) -> _Outcome:
    if row.rewind is None:
        return None
    is_stuck = row.rewind["has_failed"] or time.time() - row.rewind["began_at"] > REWINDING_S_MAX
    return Health.FAILING if is_stuck else Health.WARNING, "In an unfinished rewind", f"{cause} {kafka}"


def _awaiting_undo(row: PipelineDefinition) -> _Outcome:
    cause = (
        "It was stopped for the preview of an undo, and processes no records. "
        f"Confirm that preview, or keep its code with `rollforward start {row.name}`."
    )
    return (Health.WARNING, "Stopped for an undo", cause) if row.awaits_undo else None


def _not_wanted(seen: PipelineStatus, state: str, cause: str, kafka: str) -> _Outcome:
    if seen.desired == RUNNING or state == FINISHED:
        return None
    return Health.STOPPED, state.capitalize(), f"{cause} {kafka}"


def _with_restore(failure: _Outcome, seen: PipelineStatus, driver: DriverRow | None, unresolved: _Outcome) -> _Outcome:
    """Add a running restore to the failure, if there is either. A restore may take any time, as long as it advances."""
    restore = running_restore(driver)
    if restore is None or not is_up(seen):
        return failure
    failure = failure or unresolved
    progress = f"The driver is restoring its stores: {restore.text}."
    if restore.is_stuck:
        progress = (
            f"The restore of its stores has been stuck at {restore.percent} % for over {duration(STALLED_S_MAX)}. "
            "See `rollforward runbook RollforwardRecoverySlow`."
        )
    elif failure is None:
        return Health.WARNING, "Recovering", progress
    elif isinstance(failure, _DriverFails):
        return _DriverFails(cause=f"{failure.cause.rstrip('.')}. {progress}")
    return Health.FAILING, "Failing", progress if failure is None else f"{failure[2].rstrip('.')}. {progress}"


def _failure(seen: PipelineStatus, state: str, cause: str, kafka: str) -> _Outcome:
    if state == FINISHED:
        return None
    if kafka:
        return Health.FAILING, "Failing", kafka
    if state == FAILED:
        return _DriverFails(cause=cause) if seen.needs_recovery else (Health.FAILING, "Failing", cause)
    return _DriverFails(cause=_sentence(seen.error)) if is_retrying(seen) else None


def is_retrying(seen: PipelineStatus) -> bool:
    """Whether a live driver reports that its attempts fail, and not only that it waits or is slowed down."""
    return is_up(seen) and seen.trouble == Trouble.RETRYING


def _unresolved(
    seen: PipelineStatus, state: str, failures: StoredFailure | None, restart: RestartRow | None
) -> _Outcome:
    """An error after which its query has neither finished a batch nor found no input."""
    if state == FINISHED or failures is None or failures.error is None:
        return None
    # The texts name the fault of a dependency, which the record does not.
    text = seen.error if seen.state == FAILED else failures.error.summary
    if restart is not None and restart.detected_at >= max(failures.times, default=0.0):
        text = restart_error(restart)
    if restart is not None and state in (STARTING, RECOVERING):
        return _DriverFails(cause=f"{_sentence(text)} (restart {restart.attempt} is in progress)")
    return _DriverFails(cause=f"{_sentence(text)} (no batch has finished since)")


def _stuck_start(
    registry: Registry,
    row: PipelineDefinition,
    state: str,
    seen: PipelineStatus,
    driver: DriverRow | None,
    attempt: RestartRow | None,
) -> _Outcome:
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
        return Health.FAILING, "Failing", _sentence(attempt.error)
    if time.time() - since <= WAITING_S_MAX:
        return None
    advice = f"Check the agent or Dagster's sensors, or run `rollforward start {row.name}`."
    return Health.FAILING, "Failing", f"No driver has started for over {duration(WAITING_S_MAX)}. {advice}"


def _standing(
    row: PipelineDefinition, otherwise: tuple[Health, str, str], warnings: Sequence[StandingWarning]
) -> _Outcome:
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


def _moved(row: PipelineDefinition, state: str) -> _Outcome:
    """A query whose sink or checkpoint is not the one that its deploy saw."""
    stored = row.script["queries"] if row.script and state in (RUNNING, FINISHED) else ()
    moved = next(filter(None, (QueryRecord(**query).moved for query in stored if "in_use" in query)), "")
    cause = f"Query {moved}. Check its variables, files and relative paths; then deploy it again and restart it."
    return (Health.WARNING, f"{state.capitalize()}, not as deployed", cause) if moved else None


def _differing(row: PipelineDefinition, state: str) -> _Outcome:
    """The queries that stay on the engine with their state, although their results can differ from Spark's."""
    stored = row.script["queries"] if row.script else ()
    warnings = (difference_warning(query["name"], query.get("differences")) for query in stored)
    cause = " ".join(f"Query {warning}." for warning in warnings if warning)
    return (Health.WARNING, f"{state.capitalize()}, differs from Spark", cause) if cause else None


def _warning(
    settings: Settings,
    seen: PipelineStatus,
    state: str,
    cause: str,
    lag: PipelineLag,
    letters: Mapping[str, int] | None,
    queries: Collection[JudgedQuery],
) -> _Outcome:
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
        return Health.WARNING, "Finished, without a restore point", _sentence(seen.error)
    if state == FINISHED and seen.error:
        return Health.WARNING, "Finished, a write failed", _sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.FAILED_WRITE:
        return Health.WARNING, f"{headline}, a write fails", _sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.THROTTLED:
        return Health.WARNING, f"{headline}, throttled", _sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.UNTRIMMED:
        return Health.WARNING, f"{headline}, cannot trim a topic", _sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.NO_POINTS:
        return Health.WARNING, f"{headline}, without new restore points", _sentence(seen.error)
    if is_up(seen) and seen.trouble == Trouble.SPLIT:
        return Health.WARNING, f"{headline}, with split triggers", _sentence(seen.error)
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
    intervals = {facts.query: facts.interval_s for facts, _ in queries}
    overdue_s = max(((each.seconds or 0) - intervals.get(each.query, 0) for each in lag.queries), default=0)
    is_late = overdue_s > age_s_max or (lag.offsets or 0) > settings.check_lag_records_max
    if state == RUNNING and is_late:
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


def _sentence(error: str) -> str:
    """A driver's error with a capital, and with its field `error`, which holds the root cause, as part of the text."""
    text = _ERROR_FIELD.sub(r": \1", error)
    return text[:1].upper() + text[1:]
