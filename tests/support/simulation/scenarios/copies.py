"""A recovery finds a store or a snapshot that another release or pipeline has written, or that is exactly at a limit."""

import json
import os
import time
from contextlib import closing, nullcontext
from dataclasses import replace
from unittest.mock import patch

from statestore.config import RocksConfig
from statestore.errors import Unavailable
from statestore.kafka import blocks
from statestore.local.checkpoint import TaskDatabase
from statestore.local.directories import corruption_marker, staging_folder
from statestore.recovery import checks, executor, facts, full_replay, rates
from statestore.recovery.meter import RecoveryMeter
from statestore.runtime.clock import now_ms
from statestore.server import opening
from tests.support.simulation.cluster import backup
from tests.support.simulation.scenarios.single_task import Crash, SingleTask, rows_of
from tests.support.simulation.scenarios.world import raises, scenario, throw

_RETENTION_MS = 86_400_000
_FORWARD, _FULL = "roll forward", "full replay"


def _leave_behind(world):
    """Returns a task that has moved on, and the spec of its outdated store on the machine `a`."""
    one = SingleTask(world)
    spec = one.task.spec
    one.run("abc")
    one.reopen("b")
    one.run("Ad")
    one.task.close()
    return one, spec


def _edit_checkpoint(spec, change):
    with closing(TaskDatabase(spec.folder, [spec.store.name], RocksConfig())) as store:
        old = store.checkpoint()
        space, entries = store.entries(replace(old, **change(old)))
        store.database.write({space: entries})


def _at(checkpoint, **fields):
    return {"stores": {name: replace(at, **fields) for name, at in checkpoint.stores.items()}}


_CHECKPOINTS = {
    "without a task count": (lambda _: {"tasks": 0}, _FORWARD),
    "of more tasks": (lambda _: {"tasks": 2}, _FULL),
    "of another store": (lambda old: {"stores": dict(zip(["other"], old.stores.values(), strict=True))}, _FULL),
    "of another changelog": (lambda old: _at(old, topic_id="other"), _FULL),
    "ahead in another changelog": (lambda old: {"batch": 2, **_at(old, topic_id="other")}, _FULL),
    "at the tolerated clock skew": (lambda _: {"written_at_ms": now_ms() + checks.CLOCK_SKEW_MS}, _FORWARD),
    "beyond the clock skew": (lambda _: {"written_at_ms": now_ms() + checks.CLOCK_SKEW_MS + 1}, _FULL),
    "within the retention": (lambda _: {"written_at_ms": now_ms() - _RETENTION_MS + 20_000}, _FORWARD),
    "as old as the retention": (lambda _: {"written_at_ms": now_ms() - _RETENTION_MS}, _FULL),
}


@scenario(*_CHECKPOINTS)
def unusual_checkpoint(kind, world):
    one, spec = _leave_behind(world)
    one.run("")
    change, strategy = _CHECKPOINTS[kind]
    _edit_checkpoint(spec, change)
    assert one.open() == strategy


@scenario()
def foreign_snapshots(world):
    one = SingleTask(world)
    one.run("abcdef")
    key = one.snapshot()
    manifest = json.loads(world.snapshots.get(key))
    (at,) = manifest["stores"].values()
    for change in (
        {"store_format": manifest["store_format"] + 1},
        {"pipeline": "other"},
        {"tasks": 2},
        {"batches_topic_id": "other"},
        {"stores": {"other": at}},
    ):
        world.snapshots.put(key, json.dumps(manifest | change).encode())
        corruption_marker(one.task.spec.folder).touch()
        assert one.reopen() == _FULL
    assert not world.faults.reached["restore.pinned"]


@scenario()
def largest_snapshot_that_is_scanned(world):
    """It is of a lost batch, and compaction has removed the commit record that would show that."""
    one = SingleTask(world)
    one.run("abc")
    restore = backup(world.cluster)
    one.run("x")
    one.snapshot()
    size = sum(len(body) for key, (body, _) in world.snapshots.stored.items() if "/files/" in key)
    restore()
    hidden, world.snapshots.stored = world.snapshots.stored, {}
    one.own()
    one.reopen("b")
    one.run("y", "z")
    one.commits.compact(0)
    world.snapshots.stored = hidden
    with patch.object(executor, "VERIFY_BYTES_MAX", size):
        assert one.reopen("c") == _FULL
    assert world.trace.logged["snapshot does not match the committed history"] == 1


@scenario(True, False)
def snapshot_replaces_a_corrupt_store(has_checksum, world):
    """If the commit record has no checksum, the scan only shows that the files can be read."""
    one = SingleTask(world)
    one.run("abcdef")
    one.snapshot()
    one.run("A")
    if not has_checksum:
        last = one.commits.entries[-1]
        one.commits.entries[-1] = replace(last, value=json.dumps(json.loads(last.value) | {"digest": None}).encode())
    corruption_marker(one.task.spec.folder).touch()
    assert one.reopen() == "snapshot"
    assert not world.trace.logged["snapshot does not match the committed history"]


@scenario()
def neighbouring_batches_end_at_one_offset(world):
    """They have changed no state, which is no sign of another history."""
    one = SingleTask(world)
    one.run("abc")
    for _ in range(3):
        one.stage(rows_of({"key": b"k"}))
        one.commit()
        one.run("")
        one.reopen("b")
    assert one.reopen() == _FORWARD


@scenario(0, 1)
def bulk_load_begins_at_its_threshold(beyond, world):
    one, spec = _leave_behind(world)
    end = one.task.changelog_offset()
    executor.LOAD_TAIL_MIN = end - 3 + beyond
    world.faults.reached.clear()
    assert one.open() == _FORWARD
    assert world.faults.reached["load.copied"] == 1 - beyond
    assert (spec.folder.parent / rates.FILE).exists()
    executor.LOAD_TAIL_MIN, full_replay.LOAD_RECORDS_MIN = 100, end + beyond
    world.faults.reached.clear()
    assert one.reopen("c") == _FULL
    assert world.faults.reached["load.built"] == 1 - beyond
    assert (one.task.spec.folder.parent / rates.FILE).exists()


@scenario()
def bulk_load_of_many_pieces(world):
    """The new folder is on the disk before it replaces the old one."""
    one = SingleTask(world)
    one.run("abcdefgh", "ABcdij", "aCk")
    full_replay.LOAD_RECORDS_MIN = 1
    one.rocks = RocksConfig(write_buffer_bytes=40)
    synced = []
    with (
        patch.object(os, "fsync", lambda file: synced.append(os.fstat(file).st_ino)),
        patch.object(blocks, "BLOCK_RECORDS", 2),
    ):
        world.at("load.before-rename", throw, Crash())
        with raises(Crash):
            one.reopen("b")
    assert staging_folder(one.task.spec.folder).stat().st_ino in synced
    assert 2 < world.faults.reached["load.in-build"] < 9
    with patch.object(blocks, "BLOCK_RECORDS", 2):
        one.open("b")


@scenario()
def replay_ends_just_after_the_retention(world):
    one, spec = _leave_behind(world)
    executor.LOAD_TAIL_MIN = 100
    _edit_checkpoint(spec, lambda _: {"written_at_ms": now_ms() - _RETENTION_MS + 5000})
    world.at("recover.after-replay", time.sleep, 5)
    with raises(Unavailable, "tombstone retention"):
        one.open()
    assert one.open() == _FULL


@scenario(_FORWARD, _FULL)
def speed_of_a_recovery_is_learnt(strategy, world):
    """The next recovery chooses its strategy by it."""
    one, spec = _leave_behind(world)
    executor.LOAD_TAIL_MIN, full_replay.LOAD_RECORDS_MIN = 100, 1
    if strategy == _FULL:
        corruption_marker(spec.folder).touch()
    world.at("recover.in-replay" if strategy == _FORWARD else "load.in-build", time.sleep, 10)
    with (
        patch.object(rates, "_RECORDS_MIN", 1),
        patch.object(facts, "load_rates", lambda _: rates.Rates()),
        patch.object(facts, "offset_weight", lambda *_, start, end: 3.0 if start else 5.0),
        patch.object(opening, "may_take_long", lambda *_: True) if strategy == _FORWARD else nullcontext(),
    ):
        assert one.open() == strategy
    learnt, plan = rates.load_rates(spec.folder.parent), one.opened.plan
    rate = learnt.replay_records_per_s / 3 if strategy == _FORWARD else learnt.rebuild_records_per_s / 5
    assert 10 <= (plan.end - plan.start) / rate < 10.5


@scenario()
def restore_has_the_configured_pin_and_an_estimate(world):
    one = SingleTask(world)
    one.run("abcdef")
    one.snapshot()
    one.run("g")
    with (
        patch.object(executor, "restore_snapshot", wraps=executor.restore_snapshot) as restore,
        patch.object(RecoveryMeter, "expect") as expect,
    ):
        assert one.reopen("b") == "snapshot"
    assert restore.call_args.kwargs["pin_life_s"] == world.settings.snapshot_pin_life_s
    expected = expect.call_args.kwargs
    assert 0 < expected["download_s"] < expected["seconds"] == one.opened.plan.seconds
    assert not any("does not match" in event for event in world.trace.logged)
