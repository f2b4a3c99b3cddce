"""A standby follows a task through compaction, aborts and a restored Kafka. Each promotion checks the store."""

import time
from itertools import product

from statestore.config import RocksConfig, ServerConfig
from statestore.errors import Fenced, Unavailable
from statestore.failpoints import FOLLOW_POINTS
from statestore.kafka.reader import Reader
from statestore.local.standby_marker import marker_path
from statestore.server import folders
from statestore.server.hosted import HostedTasks
from statestore.snapshots.service import Snapshots
from tests.support.simulation.cluster import backup
from tests.support.simulation.scenarios.single_task import Crash, SingleTask
from tests.support.simulation.scenarios.world import raises, scenario, throw
from tests.support.simulation.scheduler import SCHEDULER


class _Followed(SingleTask):
    """The task has some state, and a standby on the machine `b` that has caught up."""

    def __init__(self, world):
        super().__init__(world)
        settings = world.machines["b"]
        (self.spec,) = self.deployed.task_specs(settings.states)
        self.config = ServerConfig("b", "b", settings.kafka_config(), RocksConfig())
        self.hosted = HostedTasks(self.config, Reader(self.config.kafka), Snapshots(settings.snapshot_config()))
        self.run("abcdefgh")
        self.follow()

    def follow(self):
        return self.hosted.follow(self.spec, self.log.epoch, "a")

    def promote(self):
        """Returns the recovery's strategy."""
        opened = self.hosted.open(self.spec, self.log.epoch)
        (self.task,) = self.hosted.all()
        self.check()
        return opened["way"]

    def run_and_compact(self, *batches):
        self.run(*batches)
        self._world.cluster.compact(self.deployed.changelog_topic)


@scenario(*FOLLOW_POINTS)
def interrupted_round(point, world):
    one = _Followed(world)
    one.run("Abx")
    world.at(point, throw, Crash())
    with raises(Crash):
        one.follow()
    one.run_and_compact("BX")
    assert one.promote() == "roll forward"


@scenario()
def owner_runs_ahead_of_a_round(world):
    one = _Followed(world)
    one.run("ax")
    world.at("follow.marked", one.run_and_compact, "aX")
    assert one.follow() == {"batch": 1, "lag_records": 3}
    with raises(Unavailable, "cannot be verified"):
        folders.verify_folder(one.spec, one.config, {})
    assert one.promote() == "roll forward"
    assert one.follow() is None


@scenario()
def snapshot_is_ahead_of_a_round(world):
    one = _Followed(world)
    one.hosted.delete_standby(one.spec, one.log.epoch)
    assert not list(one.spec.folder.parent.glob(f"{one.spec.folder.name}*"))
    restore = backup(world.cluster)
    one.run("x")
    key = one.snapshot()
    restore()
    one.follow()
    assert key in world.snapshots.stored


@scenario()
def owner_is_lost_in_a_transaction(world):
    one = _Followed(world)
    world.at("commit.position-sent", throw, Crash())
    with raises(Crash):
        one.run("Ax")
    rounds = []
    SCHEDULER.spawn(lambda: rounds.append(one.follow()))
    time.sleep(0.5)
    assert not rounds
    assert one.promote() == "nothing"
    assert rounds == [{"batch": 0, "lag_records": 0}]


@scenario("away", "paused", "idle")
def tombstones_expire(standby_is, world):
    one = _Followed(world)
    world.cluster.topics[one.deployed.changelog_topic].settings["delete.retention.ms"] = "50000"

    def expire():
        time.sleep(61)
        one.run_and_compact()

    if standby_is == "idle":
        expire()
        one.follow()
    one.run("Ax")
    if standby_is == "away":
        expire()
    if standby_is == "paused":
        world.at("follow.marked", expire)
        with raises(Unavailable, "tombstone retention"):
            one.follow()
    assert one.promote() == ("roll forward" if standby_is == "idle" else "full replay")


@scenario(*product(("applied", "half applied", "compacted"), ("promoted", "follows on")))
def kafka_loses_a_followed_commit(case, world):
    """Unless the lost commit was applied, the standby's checkpoint is one of the surviving history."""
    commit_was, standby = case
    one = _Followed(world)
    one.run("a")
    restore = backup(world.cluster)
    if commit_was == "compacted":
        world.at("follow.marked", one.run_and_compact, "ax")
    else:
        one.run("ax")
    if commit_was == "half applied":
        world.at("follow.replayed", throw, Crash())
        with raises(Crash):
            one.follow()
    else:
        one.follow()
    restore()
    one.own()
    if standby == "follows on":
        one.reopen("c")
        one.run("yz", "w")
        one.follow()
    one.promote()


@scenario()
def damaged_marker(world):
    one = _Followed(world)
    marker_path(one.spec.folder).write_text("{")
    assert one.promote() == "full replay"


@scenario()
def late_requests_change_nothing(world):
    one = _Followed(world)
    replaced = one.log.epoch
    one.own()
    with raises(Fenced):
        one.hosted.delete_standby(one.spec, replaced)
    assert one.promote() == "nothing"
    with raises(Fenced):
        one.hosted.follow(one.spec, replaced, "a")
    one.hosted.delete_standby(one.spec, one.log.epoch)
    one.run("x")
    assert one.reopen("b") == "nothing"
