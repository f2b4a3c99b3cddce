"""Snapshots for the recovery time, samples of the changelog, and the steps that shorten a restore."""

import random
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest

from statestore.config import ServerConfig
from statestore.local.directories import retired_folder, staging_folder
from statestore.recovery.rates import Rates, save_rates
from statestore.recovery.sampling import offset_weight
from statestore.server.estimates import RecoveryEstimates
from statestore.server.hosted import HostedTasks
from statestore.server.snapshotter import Snapshotter


def some(count, size=1):
    return {b"%010d" % number: random.Random(number).randbytes(size) for number in range(count)}


def test_a_long_replay_gets_a_snapshot_at_once_and_a_shorter_one_when_the_task_is_idle(world):
    world.open()
    save_rates(world.spec.folder.parent, Rates(replay_records_per_s=10))
    config, clock = replace(world.config, interval_s=600), Mock(return_value=0.0)
    estimates = RecoveryEstimates(world.kafka, config)
    snapshotter = Snapshotter(config, lambda: [world.running], clock=clock, estimates=estimates)

    def after(seconds):
        clock.return_value += seconds
        for _ in range(2):
            snapshotter.take_due()
        return world.repository.batches(), round(snapshotter.recovery_s(world.running))

    for records, expected in ((70, ([], 7)), (10, ([1], 0)), (30, ([1], 3))):
        world.commit(some(records))
        assert expected == after(1)
    assert ([2], 0) == after(5)


def test_samples_weigh_a_changelog_by_the_size_of_its_records(world):
    world.open()
    world.commit(some(5_000, 10))
    world.commit(some(5_000, 990))
    small, large = (offset_weight(world.spec, world.kafka, start=at, end=at + 5_000) for at in (0, 5_001))
    assert 1 < small < 1.5 and large > 5


def test_a_bulk_loaded_tail_overwrites_and_deletes_the_snapshots_keys(world, monkeypatch):
    monkeypatch.setattr("statestore.recovery.executor.LOAD_TAIL_MIN", 1)
    world.open()
    world.commit({b"kept": b"1", b"changed": b"1", b"deleted": b"1"})
    world.snapshot()
    world.commit_elsewhere({b"changed": b"2", b"deleted": None, b"new": b"2"})
    shutil.rmtree(world.spec.folder)
    save_rates(world.spec.folder.parent, Rates(replay_records_per_s=1))
    for way in ("snapshot", "nothing"):
        assert way == world.open().plan.way.value
        assert {b"kept": b"1", b"changed": b"2", b"new": b"2"} == world.entries()


@pytest.fixture
def other(world, tmp_path, monkeypatch):
    """Another server with an empty disk, and the task's spec there. The task has a snapshot, and its owner still runs."""
    monkeypatch.setattr("statestore.server.early_download.BYTES_MIN", 0)
    world.open()
    world.commit(some(100))
    world.snapshot()
    config = ServerConfig("other", "", world.kafka, world.rocks, states=tmp_path / "other")
    server = HostedTasks(config, world.reader, world.snapshots)
    yield server, server.localized(world.spec)
    for task in server.all():
        task.close()


@pytest.mark.parametrize("is_outdated", [False, True])
def test_an_early_download_fences_nobody_and_no_file_is_fetched_twice(world, other, monkeypatch, is_outdated):
    server, spec = other
    download = Mock(wraps=world.snapshots.objects.download)
    monkeypatch.setattr(world.snapshots.objects, "download", download)
    server.download(spec, world.batches.topic_id)
    assert (len(world.repository.read(0).files), False) == (download.call_count, spec.folder.exists())
    world.commit({b"later": b"1"})
    if is_outdated:
        world.snapshot()
    assert "snapshot" == server.open(spec, world.start_driver())["way"]
    fetched = [call.args for call in download.call_args_list]
    assert len(fetched) == len(set(fetched))
    world.close()
    [world.task] = server.all()
    assert some(100) | {b"later": b"1"} == world.entries()


def test_an_early_download_leaves_a_store_and_an_interrupted_swap_alone(world, other):
    server, spec = other
    for folder in (spec.folder, retired_folder(spec.folder)):
        folder.mkdir(parents=True)
        server.download(spec, world.batches.topic_id)
        assert not staging_folder(spec.folder).exists()
        folder.rmdir()
