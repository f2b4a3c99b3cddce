"""Decides how each pipeline is doing, and why. `status`, `top`, the HTTP API, the page and Dagster render this verdict.

The state is that of the driver. The health also takes in what a running driver does not report about itself: an outage
of Kafka, repeated restarts, stalls, dead letters, lag, and input that waits upstream.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from infra.stack import Stack
from ops.drivers.driver_status import PipelineStatus, is_elsewhere, is_up, statuses
from ops.drivers.outages import full_disk
from ops.drivers.recovery_outcome import failure_times
from ops.drivers.recovery_status import estimate_text, estimated_s
from ops.drivers.restarts import RestartRow, Restarts
from ops.drivers.supervision import is_steady
from ops.mailbox.group import read_group
from ops.observability import outcomes
from ops.observability.delays import Delay, QueryName, Reason, slowest, upstream_delay
from ops.observability.failure import Failure, driver_failure, with_full_disk, with_way_back
from ops.observability.lag import Lag, PipelineLag, QueryLag, measure_lags, readable_definitions
from ops.observability.outcomes import driver_state
from ops.observability.recent_letters import recent_letters
from ops.observability.stalls import JudgedQuery, has_missed_tick, judged_queries, overdue_queries
from ops.observability.states import FAILED, NEVER_STARTED, Health, State
from ops.rescaling.pending import pending_change
from ops.undo.progress import UndoProgress, read_progress
from pipelines.config.settings import Settings
from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.membership import is_stranger
from pipelines.metastore.progress import Condition, Trouble
from pipelines.metastore.registry import FINISHED, RUNNING, DriverRow, PipelineDefinition, Registry
from pipelines.metastore.standing_warnings import (
    StandingWarning,
    StandingWarnings,
)
from pipelines.metastore.stored_failure import failures_of
from pipelines.metastore.trust import started_elsewhere
from statestore.errors import FAULT_FIELD, Fault, fault_in

if TYPE_CHECKING:
    from ops.observability.chain import Chain

_KAFKA_DOWN = "Kafka does not answer."

_REFUSALS = (Fault.AUTHENTICATION, Fault.AUTHORIZATION, Fault.TLS)
# The alert `RollforwardPipelineFailing` fires at this many failures in this many seconds.
RECENT_FAILURES_MAX, RECENT_S = 3, 900.0


@dataclass(frozen=True)
class Verdict:
    """A pipeline's state and health. `headline` sums them up in a few words, and `cause` is one line of plain text.

    `dead_letters` counts those of the last 24 hours that still need action, by reason; None if they cannot be read.
    `driver` is the live driver's row. `fault` is set if the cause lies with a dependency. `recovery` says how long a
    recovery would take, if that is known. `stalled` are the queries that are late, stalled or hung. `failure` is
    set if it is failing because of its driver's error or death. `warnings` are those that stand until rows are repaired.
    `has_failed_write`: the live or finished driver reports a write whose error a `foreachBatch` function has caught.
    `failure_times` are those of the deployed revision's latest failures, with kills and failed starts.

    `undo` is the progress of a rewind that is running, or was interrupted.
    By query, `own_delays` say why it leaves its own input unread, and `delays` where input waits upstream of it.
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
    undo: UndoProgress | None = None
    own_delays: Mapping[str, Delay] = field(default_factory=dict)
    delays: Mapping[str, Delay] = field(default_factory=dict)

    @property
    def delay(self) -> Delay | None:
        """The slowest of the `delays`."""
        return slowest(list(self.delays.values()))

    @property
    def is_behind(self) -> bool:
        """Whether something is wrong upstream of one of its queries."""
        return self.delay is not None and self.delay.needs_attention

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
        """The lag for display: `caught up`, `3 min (1,204 records) behind`, `stalled`, `lag unknown`, or a delay's."""
        if (delay := _shown(self.delay, self.lag)) is not None:
            return delay.behind
        if self.lag.offsets:
            return f"{self.lag_text} behind"
        return self.lag_text if self.stalled or self._is_lag_known else "lag unknown"

    @property
    def lag_text(self) -> str:
        """The lag under a label. It is `caught up` only if every query's lag is known, and none is stalled or delayed."""
        if (delay := _shown(self.delay, self.lag)) is not None:
            return delay.lag_text
        if self.stalled and not self.lag.offsets:
            return "stalled"
        return self.lag.text if self.lag.offsets or self._is_lag_known else "unknown"

    def query_text(self, lag: QueryLag) -> str:
        """The `lag_text` of one query."""
        if (delay := _shown(self.delays.get(lag.query), lag)) is not None:
            return delay.lag_text
        return "stalled" if lag.query in self.stalled and not lag.offsets else lag.text

    def lag_of(self, query: str) -> QueryLag:
        """A query's own lag."""
        unknown = QueryLag(query=query, error=self.lag.error)
        return next((each for each in self.lag.queries if each.query == query), unknown)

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
            "upstream": self.delay and self.delay.to_json(),
            "undo": self.undo and self.undo._asdict(),
            "dead_letters": self.dead_letters,
            "failure": self.failure and self.failure.to_json(),
            "warnings": [each.to_json(self.pipeline) for each in self.warnings],
        }


def _shown(delay: Delay | None, own: Lag) -> Delay | None:
    """The delay, unless the query's own unread input is older, or the delay's is not known."""
    if delay is None or own.offsets == 0:
        return delay
    return delay if delay.is_certain and (delay.seconds or 0.0) >= (own.seconds or 0.0) else None


def verdicts(
    settings: Settings, registry: Registry, names: Collection[str] | None = None, *, recovering: Collection[str] = ()
) -> dict[str, Verdict]:
    """The verdict on each deployed pipeline, or on those in `names`. An outage of Kafka delays it by a few seconds.

    `recovering` are the pipelines for which the caller knows of a recovery in progress.
    """
    # Loading Dagster's definitions must not load Kafka's library.
    from ops.observability.chain import Chain

    rows, unreadable = readable_definitions(registry)
    chain = Chain(settings, rows)
    if names is not None:
        needed = {*names, *chain.pipelines_upstream(names)}
        rows = [row for row in rows if row.name in needed]
    found = {
        name: Verdict(name, FAILED, Health.FAILING, "Failing", cause, PipelineLag(error=cause), None)
        for name, cause in unreadable.items()
    }
    found |= _own_verdicts(settings, registry, rows, chain, recovering)
    own = {delay.at: delay for verdict in found.values() for delay in verdict.own_delays.values()}
    lags = {QueryName(name, lag.query): lag for name, verdict in found.items() for lag in verdict.lag.queries}
    judged = {}
    for name in sorted(found if names is None else found.keys() & names):
        queries = (node.name for node in chain.nodes[name]) if own else ()
        delays = {each.query: upstream_delay(chain.upstream(each), own, lags) for each in queries}
        judged[name] = _with_delays(found[name], {query: each for query, each in delays.items() if each is not None})
    return judged


def _with_delays(verdict: Verdict, delays: Mapping[str, Delay]) -> Verdict:
    """Its own trouble comes first. A delay is never more than a warning, so that only its source pages."""
    verdict = replace(verdict, delays=delays)
    if verdict.health is not Health.OK or not verdict.is_behind or (delay := verdict.delay) is None:
        return verdict
    headline = f"{verdict.headline}, {'behind' if delay.is_certain else 'may be behind'} {delay.at.pipeline}"
    return replace(verdict, health=Health.WARNING, headline=headline, cause=delay.text)


def _own_verdicts(
    settings: Settings,
    registry: Registry,
    rows: Sequence[PipelineDefinition],
    chain: Chain,
    recovering: Collection[str],
) -> dict[str, Verdict]:
    """The verdicts without what lies upstream."""
    found = {}
    lags = measure_lags(settings, registry, rows)
    is_kafka_down = _is_kafka_down(settings, lags)
    letters = {} if is_kafka_down else recent_letters(settings, registry, rows)
    restarts = Restarts(registry.engine).recent()
    standing = StandingWarnings(registry.engine).by_pipeline(rows)
    undos = read_progress(registry.engine, rows)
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
        # A driver cannot report that the disk of its database is full.
        is_local = bool(seen.needs_recovery) and driver is not None and not is_elsewhere(driver)
        disk = full_disk(settings) if is_local else None
        state, cause = driver_state(
            seen,
            recovering=row.name in recovering or (restart is not None and restart.ended_at is None),
            agent_down=agents.problem(row.name),
            pending=pending.text if pending else "",
            full_disk=disk,
        )
        lag = lags[row.name]
        reasons = letters.get(row.name)
        kafka = _kafka_problem(seen, lag, is_kafka_down=is_kafka_down)
        kafka_cause = "" if kafka is None else kafka.cause
        live = driver if seen.alive else None
        queries = judged_queries(settings, registry, row, live, lag) if live and seen.state == RUNNING else []
        stalled = tuple(facts.query for facts, condition in queries if condition >= Condition.LATE)
        overdue = overdue_queries(settings, registry, row, live, lag, queries)
        unresolved = outcomes.unresolved(seen, state, failures, restart)
        barrier = (
            outcomes.untrusted(row, seen, is_member=is_member)
            or outcomes.rewinding(row, undos.get(row.name), cause, kafka_cause)
            or outcomes.awaiting_undo(row)
        )
        if seen.desired != RUNNING and state != FINISHED:
            outcome = (
                barrier or outcomes.ignoring_definition(row, state) or outcomes.stopped(seen, state, cause, kafka_cause)
            )
        else:
            failing = (
                outcomes.started_elsewhere(row, driver, elsewhere)
                or outcomes.with_restore(outcomes.failing(seen, state, cause, kafka_cause), seen, live, unresolved)
                or outcomes.stuck_start(registry, row, state, seen, driver, latest)
                or unresolved
            )
            outcome = (
                outcomes.more_urgent(barrier, failing)
                or outcomes.ignoring_definition(row, state)
                or outcomes.warning(settings, seen, state, cause, lag, reasons, queries, has_old_input=bool(overdue))
                or outcomes.moved(row, state)
                or outcomes.differing(row, state)
                or (Health.OK, state.capitalize(), cause)
            )
        warnings = tuple(standing[row.name])
        standing_outcome = outcomes.standing(row, outcome, warnings)
        health, headline, cause = outcomes.with_error(standing_outcome or outcome, seen)
        failure = None
        # Without its agent, no attempt follows, and that is the more urgent cause.
        if (
            isinstance(outcome, outcomes.DriverFails)
            and driver is not None
            and (is_up(seen) or not agents.problem(row.name))
        ):
            failure = driver_failure(seen, driver, failures, attempts, attempts_max=settings.restart_attempts_max)
            failure = with_way_back(failure, row) if disk is None else with_full_disk(failure, disk)
        estimate_s = estimated_s(live)
        recovery = "" if estimate_s is None else estimate_text(estimate_s, wanted_s=settings.recovery_time_s)
        # Only a driver's or an agent's error, which is stored as text, has its fault in a field.
        fault, line = fault_in(cause), " ".join(FAULT_FIELD.sub("", cause).split())
        # A problem of Kafka is part of the cause, unless the script has finished or a standing warning takes its place.
        if kafka is not None and standing_outcome is None and (row.rewind is not None or state != FINISHED):
            fault = fault or kafka.fault
        verdict = Verdict(
            *(row.name, state, health, headline, line, lag, reasons, live),
            *(fault, recovery, stalled, failure, warnings, _has_failed_write(seen, state, live)),
            failure_times(row, failures, attempts),
        )
        halted, names = _why_halted(registry, row, verdict, driver), [node.name.query for node in chain.nodes[row.name]]
        delays = {} if is_kafka_down else _own_delays(settings, verdict, names, halted, overdue, queries)
        found[row.name] = replace(verdict, own_delays=delays, undo=undos.get(row.name))
    return found


def _own_delays(
    settings: Settings,
    verdict: Verdict,
    names: Sequence[str],
    halted: Reason | None,
    overdue: Collection[str],
    queries: Sequence[JudgedQuery],
) -> dict[str, Delay]:
    """Why each query that has unread input, or may have, is not reading it. One within its limits has no entry."""
    stuck = {
        facts.query
        for facts, condition in queries
        if condition >= Condition.STALLED or facts.open_s > settings.check_output_age_s_max
    }
    delays = {}
    # A failed measurement lists only the queries that have finished a batch.
    for lag in map(verdict.lag_of, dict.fromkeys((*names, *(each.query for each in verdict.lag.queries)))):
        # A rewind takes rows out of the tables, and a stuck batch has input.
        is_certain = bool(lag.offsets) or halted is Reason.REWINDING or lag.query in stuck
        if lag.offsets == 0 and not is_certain:
            continue
        is_slow = lag.query in {*stuck, *overdue} or (lag.offsets or 0) > settings.check_lag_records_max
        # Without `halted`, a pipeline that is not wanted waits for its schedule.
        is_waiting = verdict.state in (State.FINISHED, State.STOPPED, NEVER_STARTED)
        reason = halted or (Reason.SLOW if is_slow and not is_waiting else None)
        if not is_certain and reason in (None, Reason.FINISHED):
            reason = Reason.UNKNOWN
        if reason is not None:
            error = verdict.problem.summary if reason is Reason.FAILING else ""
            seconds = lag.seconds if lag.offsets else None
            delays[lag.query] = Delay(QueryName(verdict.pipeline, lag.query), reason, is_certain, seconds, error)
    return delays


def _why_halted(
    registry: Registry, row: PipelineDefinition, verdict: Verdict, driver: DriverRow | None
) -> Reason | None:
    """Why the pipeline reads no input; None if it does, is about to, or waits for its schedule."""
    if row.rewind is not None:
        return Reason.REWINDING
    if verdict.health is Health.FAILING:
        return Reason.FAILING
    if row.desired == RUNNING and verdict.state != FINISHED:
        return None
    if row.start_schedule is not None and not row.awaits_undo:
        return Reason.MISSED_TICK if has_missed_tick(registry, row, driver) else None
    return Reason.FINISHED if verdict.state == FINISHED else Reason.STOPPED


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
    return _KafkaProblem(f"{outcomes.sentence(lag.error)}. This happened while reading the status. {driver}", fault)


def _current_restart(driver: DriverRow | None, latest: RestartRow | None) -> RestartRow | None:
    """The latest restart attempt, if it is in progress or has started this driver."""
    if latest is None or driver is None:
        return None
    if latest.ended_at is not None:
        return latest if driver.started_at <= latest.ended_at else None
    # A supervisor that is killed never records the end of its attempt.
    return latest if driver.started_at < latest.detected_at or not is_steady(driver) else None
