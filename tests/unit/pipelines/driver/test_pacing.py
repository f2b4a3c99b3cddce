"""The batch interval, the idle back-off, and the merging of quick batches' reports."""

import queue
from types import SimpleNamespace

import pytest

from pipelines.config.settings import Settings
from pipelines.driver.batch_reports import BatchDone, MergedReports, report_window_s
from pipelines.driver.pacing import Pacing
from pipelines.driver.query import QueryDriver
from pipelines.driver.stage import StageDriver
from pipelines.driver.triggers import TriggerSchedule
from pipelines.sources.batch_sizer import BatchLimits, BatchSizer


def polls_after(idle_s, configured_s=None, **options):
    now = [0.0]
    pacing = Pacing(configured_s, clock=lambda: now[0], **options)
    now[0] = idle_s
    idle = pacing.poll_s
    pacing.record_batch()
    return idle, pacing.poll_s


@pytest.mark.parametrize(("idle_s", "poll_s"), [(0, 0.1), (2, 0.1), (5, 0.25), (10, 0.5), (3600, 0.5)])
def test_an_idle_query_polls_less_often_until_it_has_a_batch(idle_s, poll_s):
    assert polls_after(idle_s) == pytest.approx((poll_s, 0.1))


@pytest.mark.parametrize(("partitions", "interval_s"), [(0, 0.1), (10, 0.1), (30, 0.3), (75, 0.75), (400, 0.75)])
def test_input_in_many_partitions_lengthens_only_the_default_interval(partitions, interval_s):
    assert Pacing(None).after_batch_s(partitions) == pytest.approx(interval_s)
    assert Pacing(0.02).after_batch_s(partitions) == 0.02


@pytest.mark.parametrize("idle_s", [0, 3600])
def test_a_sink_has_a_longer_default_and_the_setting_overrides_both(idle_s):
    assert polls_after(idle_s, is_slow=True) == (0.5, 0.5)
    assert polls_after(idle_s, 0.02, is_slow=True) == (0.02, 0.02)
    assert polls_after(idle_s, 7) == (7, 7)


@pytest.mark.parametrize(
    ("trigger_s", "behind", "expected_s"), [(None, False, 0.1), (None, True, 0), (0.3, True, 0.3), (60, True, 0.5)]
)
def test_the_pause_after_a_batch_follows_the_backlog_and_the_trigger(monkeypatch, trigger_s, behind, expected_s):
    monkeypatch.setattr("pipelines.driver.query.time", SimpleNamespace(monotonic=lambda: 0.0))
    waits, schedule = [], TriggerSchedule(trigger_s, aligned=True, clock=lambda: 0.0)
    schedule.fired(0, ran=True)
    chain = SimpleNamespace(_pacing=Pacing(None, clock=lambda: 0.0), stopping=SimpleNamespace(wait=waits.append))
    chain.last_runs = [SimpleNamespace(planned=SimpleNamespace(ranges=()))]
    QueryDriver._pause(chain, 0.0, schedule, ran=True, behind=behind)
    assert sum(waits) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("limit", "record_bytes", "expected"),
    [(200_000, 100, 200_000), (200_000, 1_000, 80_000), (200_000, 0, 30_000), (500, 0, 500), (None, 100, None)],
)
def test_while_spark_starts_a_batch_is_cut_to_the_bytes_that_the_driver_takes(limit, record_bytes, expected):
    sizer = BatchSizer(BatchLimits(10**9, 10**12, 1.0))
    sizer.expect(record_bytes)
    stage = SimpleNamespace(
        batch_runner=SimpleNamespace(cold_start_limit=limit), sizer=sizer, _settings=Settings(small_batch_bytes=10**8)
    )
    assert StageDriver.cold_start_limit.fget(stage) == expected


def done(batch, query="q", dead_letters=0):
    return BatchDone(
        query, batch, 10, dead_letters, 2, 3, 0.25, 0.125, batch, batch, batch, {"0": [10 * batch, 10 * batch + 10]}
    )


def test_quick_batches_share_a_report_and_no_count_is_lost():
    written = []
    reports = MergedReports(written.append, 3600)
    for batch in range(4):
        reports.add(done(batch))
    reports.add(done(0, "other"))
    assert written == [done(0), done(0, "other")]
    reports.flush()
    assert written[2:] == [BatchDone("q", 3, 30, 0, 6, 9, 0.75, 0.375, 3, 3, 3, {"0": [10, 40]}, batches=3)]


def test_dead_letters_are_reported_at_once():
    written = []
    reports = MergedReports(written.append, 3600)
    for batch, dead_letters in enumerate((0, 0, 2)):
        reports.add(done(batch, dead_letters=dead_letters))
    assert [(each.batch, each.batches, each.dead_letters) for each in written] == [(0, 1, 0), (2, 2, 2)]
    reports.flush()


def test_the_last_batch_of_a_burst_is_reported_without_another():
    written = queue.SimpleQueue()
    reports = MergedReports(written.put, 0.05)
    reports.add(done(0))
    reports.add(done(1))
    assert [written.get(timeout=30), written.get(timeout=30)] == [done(0), done(1)]


def test_with_a_configured_interval_every_batch_has_its_own_report():
    written = []
    reports = MergedReports(written.append, report_window_s(Settings(batch_interval_s=0.01)))
    for batch in range(3):
        reports.add(done(batch))
    assert written == [done(0), done(1), done(2)]
    assert report_window_s(Settings()) == 0.5
