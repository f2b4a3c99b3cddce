"""Snapshots that are deleted early, and what a collection costs and blocks."""

import tracemalloc
from dataclasses import replace
from threading import Event
from unittest.mock import patch

import pytest

from statestore.config import SnapshotConfig
from statestore.errors import Unavailable
from statestore.objects.local import LocalObjects
from statestore.runtime.clock import now_ms
from statestore.snapshots import restore
from statestore.snapshots.collect import Baseline, collect_garbage
from statestore.snapshots.leases import drop_lease, put_lease, renew_mark
from statestore.snapshots.manifest import HistoryEntry
from statestore.snapshots.retention import size_cutoff_ms
from statestore.timetravel.query_history import _near
from tests.support.faulty import FaultyObjects
from tests.unit.statestore.snapshots import test_collect
from tests.unit.statestore.snapshots.test_collect import SnapshotSetup

CONFIG = SnapshotConfig(test_collect.CONFIG.objects, keep=1)


def files_of(batch):
    return {"shared": b"shared", "own": b"%05d" % batch * 2000}


def take(setup, batch, *, first=0, **fields):
    steps = tuple(HistoryEntry(number, {"s": number}, 0) for number in range(first, batch + 1))
    setup.take(batch, files_of(batch), **{"steps": steps, "taken_at_ms": now_ms(), **fields})


def require_only(setup, batches):
    assert batches == setup.repository.batches()
    assert len(batches) + 1 == len(setup.repository.files())
    assert list(map(files_of, batches)) == list(map(setup.restored, batches))


@pytest.fixture
def setup(tmp_path):
    """A regular snapshot and two interim ones."""
    setup = SnapshotSetup(tmp_path)
    for batch in range(3):
        take(setup, batch, interim=batch > 0)
    return setup


def test_an_interim_snapshot_is_deleted_with_its_young_files_unless_only_it_has_its_history(setup):
    take(setup, 3, first=2, interim=True)
    take(setup, 4, first=2)
    collect_garbage(setup.repository, CONFIG)
    require_only(setup, [0, 2, 4])


def test_a_collection_since_a_baseline_reads_no_older_manifest_and_keeps_their_files(setup):
    baseline = Baseline.of(setup.repository)
    setup.take(3, files_of(0) | {"new": b"new"}, interim=True)
    take(setup, 4, interim=True)
    with patch.object(setup.repository, "read", wraps=setup.repository.read) as read:
        collect_garbage(setup.repository, CONFIG, since=baseline)
    assert [(4,), (3,)] == [call.args for call in read.call_args_list]
    require_only(setup, [0, 1, 2, 4])


def test_a_download_outlives_the_deletion_of_its_snapshot(setup):
    def collect_first(*arguments, download=restore.download_ahead):
        assert pinned.wait(60)
        assert (1,) == collect_garbage(setup.repository, CONFIG).snapshots_deleted
        return download(*arguments)

    def pin(*arguments, real=restore._pin):
        lease = real(*arguments)
        pinned.set()
        return lease

    pinned = Event()
    with patch.object(restore, "download_ahead", collect_first), patch.object(restore, "_pin", pin):
        assert files_of(1) == setup.restored(1)


def test_a_snapshot_that_ends_during_a_collection_keeps_the_files_that_it_reuses(setup):
    objects, layout = setup.repository.objects, setup.repository.layout
    manifest = replace(setup.repository.read(1), batch=3)
    pin = put_lease(objects, layout.pins, "snapshot", [file.sha256 for file in manifest.files], 600)

    def finish(point):
        if point == "collect.manifests-deleted":
            objects.put(layout.manifest(3), manifest.encode())
            drop_lease(objects, pin)

    with patch("statestore.snapshots.collect.reach", finish):
        assert (1,) == collect_garbage(setup.repository, CONFIG).snapshots_deleted
    assert files_of(1) == setup.restored(3)


def test_a_manifest_that_is_deleted_after_the_listing_is_no_error(setup):
    listed = setup.repository.manifests()
    collect_garbage(setup.repository, CONFIG)
    with patch.object(setup.repository, "manifests", return_value=listed):
        assert (2, 0) == collect_garbage(setup.repository, CONFIG).snapshots_kept


@pytest.mark.parametrize(("limit", "kept"), [(0, [0, 1, 3]), (70_000, [0, 1, 3]), (50_000, [1, 3]), (1, [3])])
def test_the_size_limit_deletes_the_oldest_snapshots_but_never_the_newest(tmp_path, limit, kept):
    tasks, began_ms = [SnapshotSetup(tmp_path / name) for name in "ab"], now_ms()
    for task in tasks:
        for batch in range(4):
            take(task, batch, taken_at_ms=began_ms + batch, interim=batch == 2)
    config = replace(CONFIG, stored_bytes_max=limit)
    cutoff_ms = size_cutoff_ms([task.repository for task in tasks], config)
    for task in tasks:
        collect_garbage(task.repository, config, cutoff_ms=cutoff_ms)
        require_only(task, kept)


@pytest.fixture
def timed(tmp_path):
    """Storage and leases on a fake clock."""
    objects = FaultyObjects(LocalObjects(tmp_path / "objects"))
    with patch("statestore.snapshots.leases.Moment", objects.moment):
        yield SnapshotSetup(tmp_path, objects), objects


def test_a_slow_collection_blocks_snapshots_throughout_and_a_killed_one_for_five_minutes(timed):
    setup, objects = timed
    for batch in range(10):
        take(setup, batch)

    def slowly(batch, read=setup.repository.read, **options):
        objects.advance(100)
        with pytest.raises(Unavailable, match="garbage collection is running"):
            take(setup, 100 + batch)
        return read(batch, **options)

    # A killed collection does not delete its mark.
    with patch.object(setup.repository, "read", slowly), patch("statestore.snapshots.collect.drop_lease"):
        collect_garbage(setup.repository, CONFIG)
    with pytest.raises(Unavailable, match="garbage collection is running"):
        take(setup, 10)
    objects.advance(301)
    take(setup, 11)


def test_a_mark_that_expires_during_its_renewal_stops_the_collection(timed):
    setup, objects = timed
    mark = put_lease(objects, setup.repository.layout.marks, "collection", (), 300)
    objects.advance(200)
    with patch.object(objects, "put", lambda *_: objects.advance(101)), pytest.raises(Unavailable, match="outlasted"):
        renew_mark(objects, mark)


def test_the_memory_of_a_collection_does_not_grow_with_the_history(tmp_path):
    setup, peaks = SnapshotSetup(tmp_path), []
    for batches in (range(500, 502), range(502, 520)):
        for batch in batches:
            take(setup, batch)
        tracemalloc.start()
        collect_garbage(setup.repository, CONFIG)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 2 * peaks[0]


def test_a_time_is_found_without_reading_every_later_manifest(tmp_path):
    setup = SnapshotSetup(tmp_path)
    for batch in range(32):
        take(setup, batch, taken_at_ms=10 * batch)
    with patch.object(setup.repository, "read", wraps=setup.repository.read) as read:
        assert [7, 6, 5, 4, 3] == [manifest.batch for manifest in _near(setup.repository, None, 55)]
    assert read.call_count <= 11


@pytest.mark.parametrize(("options", "expected"), [({}, [0, 1]), ({"history": False}, [0])])
def test_the_history_is_left_out_only_on_request(setup, options, expected):
    repository = setup.repository
    for manifest in (
        repository.newest_readable(at_most=1, **options),
        repository.read_all([1], **options)[0],
        repository.read_all([1, 2], **options)[0],
    ):
        assert expected == [step.batch for step in manifest.steps]
