"""A past version is rebuilt from a changelog that has a lone abort marker, with and without compaction."""

from pipelines.reads.as_of import past_version
from statestore.timetravel.task_version import OutOfReach
from tests.support.simulation.audits import stored_form
from tests.support.simulation.scenarios.single_task import SingleTask
from tests.support.simulation.scenarios.world import raises, scenario


def _leave_marker(world, one):
    """Abort a transaction that has added the changelog's partition, but has written nothing."""
    cluster = world.cluster
    epoch = cluster.init_producer("aborted", 60)
    cluster.add_partitions("aborted", epoch, [(one.deployed.changelog_topic, 0)])
    cluster.end("aborted", epoch, False)
    assert cluster.partition(one.deployed.changelog_topic, 0).lone_markers == 1


def _history(world, after_marker, last):
    """Commit batch 0 with a snapshot, a lone marker, and batches 1 and 2. Returns the task and its state after batch 1."""
    one = SingleTask(world)
    one.run("ab")
    one.snapshot()
    _leave_marker(world, one)
    one.run(after_marker)
    expected = stored_form(one.changelog, one.changelog.end)
    one.run(last)
    return one, expected


def _check(world, one):
    with past_version(one.deployed, world.settings, batch=1) as version:
        version.check()


def _entries(world, one):
    with past_version(one.deployed, world.settings, batch=1) as version:
        return dict(version.entries(one.task.spec))


def _require_rejected(world, one):
    for read in (_check, _entries):
        with raises(OutOfReach, "compacted past this batch"):
            read(world, one)


@scenario()
def lone_marker_hides_no_version(world):
    one, expected = _history(world, "Acd", "c")
    _check(world, one)
    assert expected == _entries(world, one)


@scenario("cd", "Ad", "ad")
def compaction_next_to_a_lone_marker(after_marker, world):
    """Compaction removes the insert, delete or update that follows the marker."""
    one, _ = _history(world, after_marker, after_marker[0].lower())
    world.cluster.compact(one.deployed.changelog_topic)
    _require_rejected(world, one)


@scenario()
def lone_marker_without_a_checksum(world):
    """The snapshots still have the commit history, but nothing shows that the gap is only a marker."""
    one, _ = _history(world, "cd", "c")
    one.snapshot()
    world.cluster.compact(one.deployed.batches_topic)
    _require_rejected(world, one)
