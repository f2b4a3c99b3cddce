"""What a task learns from slow transactions, and how it forgets it."""

from types import SimpleNamespace

import pytest
from confluent_kafka import ThrottleEvent

from statestore.kafka.congestion import Congestion
from statestore.server.commit_time import CommitTimeEstimator


def staged(records):
    return SimpleNamespace(spools=[SimpleNamespace(rows=records, bytes=records * 1_000)], dead=SimpleNamespace(rows=0))


def test_one_timeout_gives_the_rate_and_fast_commits_restore_it():
    estimator = CommitTimeEstimator(60_000)
    estimator.observe_failure(staged(30_000), 20, delivered=1_000)
    assert pytest.approx(1) == estimator.load(staged(1_500))
    assert estimator.needs_long_timeout(staged(1))
    for doubling in range(8):
        estimator.observe_commit(staged(100 * 2**doubling), 0.01 * 2**doubling)
    assert not estimator.needs_long_timeout(staged(30_000))


def test_a_quick_failure_a_short_pause_and_an_outage_in_a_tiny_batch_shorten_nothing():
    estimator = CommitTimeEstimator(60_000)
    estimator.observe_failure(staged(30_000), 2, delivered=1)
    estimator.observe_commit(staged(200), 5)
    estimator.observe_failure(staged(3), 60, delivered=0)
    assert estimator.load(staged(20_000)) < 1


def test_throttling_and_congestion_end_by_themselves():
    clock = SimpleNamespace(now=0)
    congestion = Congestion(lambda: clock.now)
    congestion.on_throttle(ThrottleEvent("broker", 1, 0.1))
    assert (0.1, False) == (congestion.throttled_s, congestion.is_congested)
    for delay_s in (8, 0):
        congestion.on_throttle(ThrottleEvent("broker", 1, delay_s))
    for clock.now, expected in ((67, (8, True)), (68, (0, True)), (300, (0, False))):
        assert expected == (congestion.throttled_s, congestion.is_congested)
