"""The arithmetic of recovery times: estimates, progress, and the budget for snapshots."""

import math
from unittest.mock import Mock

import pytest

from pipelines.driver.servers import recovery_reports
from statestore.config import ObjectsConfig, SnapshotConfig, StoreSpec, TaskSpec
from statestore.errors import Unavailable
from statestore.listener import Restoring, reporting_restore
from statestore.local.directories import create_staging_folder
from statestore.recovery.meter import RecoveryMeter
from statestore.recovery.rates import Rates
from statestore.server.snapshot_budget import SnapshotBudget

OBJECTS = ObjectsConfig("file:///unused")


@pytest.fixture
def clock():
    return Mock(return_value=0.0)


@pytest.fixture
def spec(tmp_path):
    return TaskSpec("p", "q", 0, 1, "b", "o", "d", StoreSpec("s", "c", "id"), tmp_path / "0")


def test_the_machines_speed_scales_only_the_rates_that_were_not_measured():
    rates = Rates(begin_replay_s=0, begin_restore_s=0).with_rebuild(1_000_000, 5)
    fast = rates.on_machine(2, OBJECTS)
    assert (15, rates.restore_s(10**9, "s3") / 2) == (fast.replay_s(1_000_000, 3), fast.restore_s(10**9, "s3"))
    assert 1000 == rates.on_machine(2, ObjectsConfig("s3://b", bandwidth_bytes_per_s=10**6)).restore_s(10**9, "s3")


def test_recoveries_slow_each_other_down_for_as_long_as_both_run(spec, clock):
    meters = []
    meters += [RecoveryMeter(spec, lambda: meters, 0.5, clock) for _ in range(3)]
    for meter, seconds in zip(meters, (10, 10, 1), strict=True):
        meter.expect(seconds=seconds, download_s=seconds)
        meter.on_snapshot_downloaded(done=0, total=100)
    assert [42, 42, 6] == [meter.progress()["left_s"] for meter in meters]


def test_progress_covers_the_download_and_the_replay(spec, clock):
    meter = RecoveryMeter(spec, clock=clock)
    meter.expect(seconds=10, download_s=4)
    clock.return_value = 8
    meter.on_snapshot_downloaded(done=100, total=100)
    assert {"percent": 40, "left_s": 12}.items() <= meter.progress().items()
    with reporting_restore(meter, Restoring("s", "c", 0, 0, 100)) as on_batch:
        clock.return_value = 14
        on_batch(50, 50)
        assert {"percent": 70, "left_s": 6}.items() <= meter.progress().items()


def test_a_recovery_is_stalled_unless_a_file_grows_or_a_scan_advances(spec, clock):
    meter = RecoveryMeter(spec, clock=clock)
    assert meter.progress() is None
    clock.return_value = 200
    assert 200 == meter.progress()["stalled_s"]
    (create_staging_folder(spec.folder) / "part").write_bytes(b"x" * 10_000)
    assert 0 == meter.progress()["stalled_s"]
    clock.return_value = 300
    assert 100 == meter.progress()["stalled_s"]
    next(meter.scanning([(b"key", b"value")]))
    assert 0 == meter.progress()["stalled_s"]


def test_the_restores_of_a_silent_server_count_as_stalled(clock, monkeypatch):
    monkeypatch.setattr(recovery_reports, "time", Mock(monotonic=clock, time=clock))
    reports, server = recovery_reports.RecoveryReports(), Mock(exit_code=lambda: None)
    server.client.recovery.side_effect = [{"restoring": [{"stalled_s": 1}]}, Unavailable("busy")]
    for now, stalled_s in ((10, 1), (200, 191)):
        clock.return_value = now
        assert ({"restoring": [{"stalled_s": stalled_s}]}, 9) == (reports.of(server), reports.advanced_at)


def test_a_busy_server_rests_after_a_snapshot_and_an_idle_one_does_not(clock):
    budget = SnapshotBudget(SnapshotConfig(OBJECTS, recovery_time_s=32), clock)
    budget.spend(10)
    limits = []
    for second in range(101):
        clock.return_value = second
        limits.append(budget.replay_limit_s(1 + second // 4))
    assert [math.inf] * 30 + [16] * 60 + [8] * 11 == limits
    budget.spend(10)
    for second, limit in ((107, math.inf), (108, 2)):
        clock.return_value = second
        assert limit == budget.replay_limit_s(26)


def test_a_server_is_not_idle_during_a_long_batch(clock):
    budget = SnapshotBudget(SnapshotConfig(OBJECTS, recovery_time_s=32), clock)
    for second, offsets in ((20, 1), (21, 2), (39, 2)):
        clock.return_value = second
        assert 8 == budget.replay_limit_s(offsets)


@pytest.mark.parametrize("off", [{"recovery_time_s": 0}, {"interval_s": 0, "changelog_records": 0}])
def test_snapshots_for_the_recovery_time_can_be_turned_off(clock, off):
    assert math.inf == SnapshotBudget(SnapshotConfig(OBJECTS, **off), clock).replay_limit_s(0)
