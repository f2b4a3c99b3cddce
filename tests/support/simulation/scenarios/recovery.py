"""A task recovers from copies that are damaged, outdated or the last ones left. Each open checks the store."""

import json
import time
from itertools import product

from statestore.errors import Fenced, Unavailable, Unrecoverable
from statestore.local.directories import corruption_marker, staging_folder
from statestore.recovery import executor, full_replay
from tests.support.simulation.cluster import backup
from tests.support.simulation.scenarios.single_task import Crash, SingleTask
from tests.support.simulation.scenarios.world import raises, scenario, throw

_COPIES = ("store", "snapshot")
# The batches that Kafka has lost, and those that then took their numbers. "-" compacts the batches topic.
_FORKS = {
    "same offset": (["x"], ["y"]),
    "same offset, and more": (["x"], ["y", "z"]),
    "skipped": (["x"], ["", "yz"]),
    "ahead by offset": (["uvwx"], ["y", "z", "-"]),
    "earlier batch ends later": (["", "x"], ["uvw", "", "y"]),
    "later batch ends earlier": (["wxyz"], ["k", "l", "-", "mnop"]),
}


def _keep(one, copy):
    """Returns a machine on which a recovery will start from this copy of the present state."""
    if copy == "snapshot":
        one.snapshot()
    return "a" if copy == "store" else "c"


def _replay_through(point):
    """Have the changelog bulk-loaded or written record by record, whichever reaches this failpoint."""
    executor.LOAD_TAIL_MIN = full_replay.LOAD_RECORDS_MIN = 1 if point.startswith("load.") else 100


@scenario(*_COPIES)
def last_copy(copy, world):
    one = SingleTask(world)
    one.run("abc", "d")
    machine, offset = _keep(one, copy), one.task.changelog_offset()
    one.reopen("b")
    one.run("Ae", "", "f")
    restore = backup(world.cluster)
    one.changelog.trim(offset + 1)
    with raises(Unrecoverable):
        one.reopen(machine)
    restore()
    one.changelog.trim(offset)
    one.reopen(machine)
    one.changelog.trim(one.changelog.end)
    one.reopen(machine)


@scenario()
def lost_changelog(world):
    one = SingleTask(world)
    one.run("ab", "c")
    restore, end = backup(world.cluster), one.task.changelog_offset()
    one.changelog.truncate(end - 1)
    with raises(Unrecoverable):
        one.run("d")
    restore()
    one.changelog.truncate(end)
    one.changelog.trim(1)
    one.reopen()
    with raises(Unrecoverable):
        one.reopen("b")
    world.cluster.topics[one.deployed.changelog_topic].topic_id = "recreated"
    with raises(Unrecoverable, "recreated"):
        one.reopen()


@scenario(*_COPIES, "changelog", "running task")
def lost_commit_record(evidence, world):
    one = SingleTask(world)
    one.run("a")
    ends = one.commits.end, one.changelog.end
    one.run("b")
    machine = _keep(one, evidence)
    one.commits.truncate(ends[0])
    if evidence in _COPIES:
        one.changelog.truncate(ends[1])
    with raises(Unrecoverable):
        one.run("c") if evidence == "running task" else one.reopen(machine)


@scenario()
def emptied_batches_topic(world):
    one = SingleTask(world)
    one.run("a")
    for partition in world.cluster.topics[one.deployed.batches_topic].partitions:
        partition.truncate(0)
    one.own()
    with raises(Unrecoverable):
        one.reopen("b")


@scenario((["a"], ["x"]), ([], ["x"]), (["a", ""], ["", "x"]), (["a", ""], ["x"]))
def copies_ahead_of_kafka(batches, world):
    one, (kept, lost) = SingleTask(world), batches
    one.run(*kept)
    restore = backup(world.cluster)
    one.run(*lost)
    manifest = one.snapshot()
    restore()
    world.at("recover.before-drop", one.own)
    with raises(Fenced):
        one.reopen()
    assert manifest in world.snapshots.stored
    if "" in kept and "" not in lost:
        # The task cannot tell this from the loss of its commit records.
        with raises(Unrecoverable):
            one.reopen()
    else:
        one.reopen()
        assert not kept or manifest not in world.snapshots.stored


@scenario()
def incomplete_store_of_lost_batches(world):
    one = SingleTask(world)
    restore = backup(world.cluster)
    one.run("abc")
    _replay_through("recover.in-replay")
    world.at("recover.in-replay", throw, Crash())
    with raises(Crash):
        one.reopen("b")
    restore()
    one.reopen("b")


@scenario()
def rival_commits_during_recovery(world):
    one = SingleTask(world)

    def take_over():
        one.own()
        one.open("b")
        one.run("a")

    one.task.close()
    world.at("secondary.discarded", take_over)
    with raises(Fenced):
        one.reopen()


def _fork(world, copy, lost, new):
    """Returns the task, and a machine that will find a copy from the lost batches."""
    one = SingleTask(world)
    one.run("abc")
    restore = backup(world.cluster)
    one.run(*lost)
    machine = _keep(one, copy)
    restore()
    hidden, world.snapshots.stored = world.snapshots.stored, {}
    one.own()
    one.reopen("b")
    for letters in new:
        one.commits.compact(0) if letters == "-" else one.run(letters)
    world.snapshots.stored = hidden
    return one, machine


@scenario(*product(_COPIES, _FORKS))
def diverged_copy(case, world):
    one, machine = _fork(world, case[0], *_FORKS[case[1]])
    one.reopen(machine)
    assert not world.faults.reached["restore.downloaded"]


@scenario(None, "recover.after-replay", "load.renamed")
def only_the_checksum_shows_divergence(crash_at, world):
    one, machine = _fork(world, "snapshot", ["x"], ["y", "z", "-"])
    if crash_at:
        _replay_through(crash_at)
        world.at(crash_at, throw, Crash())
        with raises(Crash):
            one.reopen(machine)
    one.reopen(machine)
    assert one.reopen(machine) == "nothing"


@scenario()
def confirmed_snapshot_outlasts_a_crash(world):
    one = SingleTask(world)
    one.run("abc")
    one.snapshot()
    world.at("restore.renamed", throw, Crash())
    with raises(Crash):
        one.reopen("b")
    assert one.reopen("b") == "nothing"


@scenario("other files", "missing file", "silent change")
def damaged_snapshot(damage, world):
    """The machine `a` has an old store, which the restore replaces."""
    one = SingleTask(world)
    one.run("a")
    one.reopen("b")
    one.run("b")
    older = one.snapshot()
    files = json.loads(world.snapshots.stored.pop(older)[0])["files"]
    one.run(*["cdefghijklmnopqrstuvwxyz"] * 2)
    if damage == "silent change":
        one.task._database.database.write({one.task.spec.store.name: [(b"a", None)]})
        corruption_marker(one.deployed.task_specs(world.settings.states)[0].folder).touch()
    key = one.snapshot()
    manifest = json.loads(world.snapshots.get(key))
    if damage == "other files":
        manifest["files"] = files
    elif damage == "missing file":
        manifest["files"][0]["sha256"] = "0" * 64
    world.snapshots.put(key, json.dumps(manifest).encode())
    assert one.reopen() == ("roll forward" if damage == "missing file" else "full replay")
    assert world.faults.reached["restore.pinned"]
    assert one.reopen() == "nothing"


@scenario(*product(_COPIES, ("before", "recover.before-replay", "load.copied", "never")))
def tombstones_expire(case, world):
    one, (copy, when) = SingleTask(world), case
    world.cluster.topics[one.deployed.changelog_topic].settings["delete.retention.ms"] = "10000"

    def expire():
        time.sleep(5)
        world.cluster.compact(one.deployed.changelog_topic)

    one.run("abc")
    machine = _keep(one, copy)
    one.reopen("b")
    one.run("A")
    time.sleep(6)
    if when == "before":
        expire()
    elif when != "never":
        _replay_through(when)
        world.at(when, expire)
        with raises(Unavailable):
            one.reopen(machine)
    assert (one.reopen(machine) == "full replay") == (when != "never")


@scenario("recover.in-replay", "load.in-build")
def slow_full_replay(point, world):
    one = SingleTask(world)
    _replay_through(point)
    world.cluster.topics[one.deployed.changelog_topic].settings["delete.retention.ms"] = "10000"
    one.run("abc", "Ad")
    world.at(point, time.sleep, 11)
    with raises(Unavailable):
        one.reopen("b")
    assert one.reopen("b") == "full replay"
    assert one.reopen("b") == "nothing"


@scenario("load.before-rename", "secondary.before-last-write")
def interrupted_write_of_the_last_copy(point, world):
    one = SingleTask(world, bytes_max=40)
    _replay_through(point)
    one.run("abc")
    folder = one.task.spec.folder
    world.at(point, throw, Crash())
    with raises(Crash):
        one.run("Adef")
        corruption_marker(folder).touch()
        one.reopen()
    corruption_marker(folder).unlink(missing_ok=True)
    one.changelog.trim(one.changelog.end)
    one.reopen()
    staging_folder(folder).mkdir()
    assert [one.reopen(), one.reopen()] == ["roll back", "nothing"]
