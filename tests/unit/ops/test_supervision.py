"""The decision that all supervisors share, with a fake clock."""

from dataclasses import replace

import pytest

from ops.drivers.control import PipelineStatus
from ops.drivers.restarts import STEADY_S, RestartRow
from ops.drivers.supervision import BACKOFF_MAX_S, STOP_GRACE_S, Observer, Situation, backoff_s, decide
from pipelines.metastore.progress import progress_of
from pipelines.metastore.registry import DriverRow

NOW = 1_800_000_000.0


def situation(state, *, desired="running", alive=False, recover="", age_s=3600, **fields):
    status = PipelineStatus("sales", desired, state, 7, alive, 1.0, "", recover, 0, 3, {})
    driver = DriverRow(pid=7, state=state, started_at=NOW - age_s, heartbeat_at=NOW, agent="a", is_transient=False)
    return Situation(status, None if state == "never started" else driver, 0.0, NOW, **fields)


@pytest.mark.parametrize(
    ("seen", "observer", "action"),
    [
        (situation("never started"), Observer(), "start"),
        (situation("stopped"), Observer(), "start"),
        (situation("stopped"), Observer(expected_stop=False), "replace"),
        (situation("finished"), Observer(expected_stop=False), "start"),
        (situation("dead", recover="died"), Observer(grace_s=5, expected_stop=False), "replace"),
        (situation("dead", recover="died"), Observer(grace_s=5), "wait"),
        (situation("dead", recover="died", busy="is being started"), Observer(), "wait"),
        (situation("running", alive=True, recover="hangs"), Observer(seen_s=4.9, grace_s=5), "wait"),
        (situation("running", alive=True, recover="hangs"), Observer(seen_s=5, grace_s=5), "replace"),
        (situation("running", alive=True), Observer(alert_at=NOW), "replace"),
        (situation("running", alive=True, age_s=0), Observer(alert_at=NOW), "wait"),
        (situation("fenced"), Observer(), "wait"),
        (situation("fenced", is_taken_over=True), Observer(), "replace"),
        (situation("running", desired="stopped", alive=True), Observer(seen_s=STOP_GRACE_S - 1), "wait"),
        (situation("running", desired="stopped", alive=True), Observer(seen_s=STOP_GRACE_S), "stop"),
        (situation("dead", desired="stopped"), Observer(seen_s=STOP_GRACE_S), "wait"),
    ],
)
def test_the_action_follows_from_the_desired_and_observed_states(seen, observer, action):
    assert action == decide(seen, observer).action


@pytest.mark.parametrize(
    ("in_outage", "limit", "expected"),
    [
        (False, 0, [0, 5, 10, 20, 40, 80, 160, *[300] * 5]),
        (True, 0, [0, 5, 10, 20, 40, *[60] * 32]),
        (False, 3, [0, 5, 10]),
        (True, 3, [0, 5, 10]),
    ],
)
def test_attempts_back_off_and_end_only_at_a_configured_limit(in_outage, limit, expected):
    attempts, pauses = [], []
    seen = situation("dead", recover="died", attempts=attempts, attempts_max=limit)
    for now in range(1, 2001):
        if (decision := decide(replace(seen, now=now), Observer())).action == "replace":
            pauses.append(now - attempts[-1].ended_at if attempts else 0)
            attempts.append(RestartRow(attempt=len(pauses), detected_at=now - 1, ended_at=now, in_outage=in_outage))
    assert expected == pauses
    assert bool(limit) == decision.reason.startswith("is given up after 3 recoveries without lasting progress: died")


@pytest.mark.parametrize(
    ("age_s", "attempt_at", "ends"), [(STEADY_S, 0, True), (STEADY_S - 1, 0, False), (STEADY_S, NOW + 20, False)]
)
def test_a_steady_driver_ends_the_count_unless_it_is_the_one_being_replaced(age_s, attempt_at, ends):
    assert (
        ends == situation("running", alive=True, age_s=age_s, attempts=[RestartRow(detected_at=attempt_at)]).ends_count
    )


@pytest.mark.parametrize("runs", [0, 1, 50, 10_000])
def test_the_backoff_is_bounded(runs):
    assert 0 <= backoff_s(runs) <= BACKOFF_MAX_S


def running(*queries, **fields):
    seen = situation("running", alive=True, **fields)
    seen.driver.progress = {"process_started": None, "queries": [{"query": "q", **each} for each in queries]}
    return replace(seen, status=replace(seen.status, progress=progress_of(seen.driver)))


@pytest.mark.parametrize(
    ("facts", "ends"),
    [({}, False), ({"has_progressed": True}, True), ({"has_progressed": True, "silent_s": 301}, False)],
)
def test_uptime_ends_the_count_only_if_every_query_has_made_progress(facts, ends):
    assert ends == running({"has_progressed": True}, facts, attempts=[RestartRow(detected_at=0)]).ends_count


@pytest.mark.parametrize(("count", "ago_s", "action"), [(3, 19, "wait"), (3, 20, "replace"), (10, 9_999, "wait")])
def test_an_alert_obeys_the_backoff_and_the_limit(count, ago_s, action):
    attempts = [RestartRow(attempt=count, detected_at=NOW - ago_s)] * count
    assert action == decide(running(attempts=attempts, attempts_max=10), Observer(alert_at=NOW)).action


@pytest.mark.parametrize("facts", [{"cuts": 1}, {"timeout_s": 0}])
def test_an_alert_does_not_cut_off_a_batch_within_its_allowance(facts):
    assert "wait" == decide(running({"silent_s": 400, **facts}), Observer(alert_at=NOW)).action


@pytest.mark.parametrize(("heartbeat_age_s", "action"), [(2, "wait"), (600, "stop")])
def test_a_stop_is_not_repeated_while_the_driver_copies_sparks_state(heartbeat_age_s, action):
    seen = situation("stopping", desired="stopped", alive=True)
    seen.driver.progress, seen.driver.heartbeat_at = {"final_points": 1}, NOW - heartbeat_age_s
    assert action == decide(seen, Observer(seen_s=10 * STOP_GRACE_S)).action
