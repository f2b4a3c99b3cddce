"""A driver or a task loses its transactional id, or must not take it."""

import time
from dataclasses import replace
from unittest.mock import patch

from pipelines.driver.batch_log import BatchLogWriter
from pipelines.metastore.statement import SPARK_CHECKPOINT
from statestore.errors import Fenced, InvalidConfig, Unavailable
from statestore.kafka.producer import ProducerFatal, TransactionAborted
from statestore.kafka.reader import Reader
from statestore.log.batch_log import Done, Planned, Range
from statestore.rocks.errors import LockHeld
from statestore.server import opening
from tests.support.simulation.clients import LOST_REPLY, REJECTED
from tests.support.simulation.cluster import backup
from tests.support.simulation.scenarios.single_task import SingleTask, changes
from tests.support.simulation.scenarios.world import raises, scenario, throw
from tests.support.simulation.scheduler import SCHEDULER

_PLAN = Planned(0, "", ())


def _writer(world, **fields):
    return BatchLogWriter(replace(world.chain[0], **fields), world.settings.kafka_config(), attempts=3)


@scenario()
def driver_outlives_a_restore_of_kafka(world):
    one = SingleTask(world)
    restore = backup(world.cluster)
    one.own()
    restore()
    for call in (one.log.require_newest, one.reopen):
        with raises(Fenced):
            call()
    world.at("driver.owned", backup(world.cluster))
    with raises(Unavailable):
        one.own()


@scenario("before", "after")
def compaction_overtakes_a_check_of_the_owner(when, world):
    """The task's read ends before the new start record, and the old one is gone. Kafka has lost nothing."""
    one = SingleTask(world)

    def overtaken(reader, *arguments):
        slow_read.stop()
        bounds = reader.begins_and_ends(*arguments)
        one.own()
        world.cluster.compact(one.deployed.batches_topic)
        return bounds

    slow_read = patch.object(Reader, "begins_and_ends", overtaken)
    slow_read.start() if when == "before" else world.at("own.after-init", slow_read.start)
    with raises(Fenced, "a newer driver"):
        one.reopen()


@scenario()
def incomplete_copy(world):
    world.deploy()
    with raises(InvalidConfig):
        _writer(world, origin=SPARK_CHECKPOINT).own()
    assert not world.faults.reached["InitProducerId"]
    with raises(InvalidConfig):
        _writer(world, origin="original").own()


@scenario()
def rejected_driver_records(world):
    world.deploy()
    log = _writer(world)
    for write, error in ((log.own, TransactionAborted), (lambda: log.plan(_PLAN), Unavailable)):
        world.faults.fates = {"Produce": [REJECTED] * 3}
        with raises(error):
            write()
        world.faults.fates = {"Produce": [REJECTED] * 2}
        write()
    assert len(world.plans) == 1


@scenario()
def rival_drivers(world):
    world.deploy()
    for point, error in (("Produce", ProducerFatal), ("driver.owned", Fenced)):
        rival = _writer(world)
        world.at(point, rival.own)
        with raises(error):
            _writer(world).own()
        rival.plan(_PLAN)
    _writer(world).own()
    with raises(Fenced):
        rival.plan(_PLAN)
    assert len(world.plans) == 2


@scenario()
def rival_of_a_task(world):
    one = SingleTask(world)
    world.at("own.before-init", one.own)
    with raises(Fenced):
        one.reopen()
    one.open()
    world.faults.fates = {"EndTxn": [LOST_REPLY]}
    world.at("commit.committed", one.own)
    with raises(Fenced):
        one.run("a")
    one.reopen()
    one.run("")
    one.stage(changes("b"))
    old = one.task
    one.own()
    one.open("b")
    with raises(Fenced):
        old.commit(batch=1, attempt=0, plan="")
    assert old.metrics()["state"] != "running"
    with raises(Fenced):
        old.open()
    one.run("c")


@scenario()
def task_moves_under_one_driver(world):
    """The old server pauses before it takes a new epoch, and must not go on with its outdated store."""
    one = SingleTask(world)
    old = one.task

    def move():
        one.open("b")
        one.run("", "b")

    world.faults.fates = {"EndTxn": [LOST_REPLY]}
    world.at("apply.written", move)
    one.run("a")
    assert old.metrics()["state"] == "broken"
    one.run("c")


@scenario()
def locked_folder(world):
    one = SingleTask(world)
    one.run("a")
    holder = one.task
    with raises(LockHeld):
        one.open()
    holder.close()
    world.at("secondary.discarded", throw, Unavailable("the disk is full"))
    with raises(Unavailable):
        one.open()
    assert one.open() == "nothing"


@scenario()
def driver_ends_its_own_open_transaction(world):
    """Until then, every reader of the batches topic would wait for the transaction's timeout."""
    world.deploy()
    log = BatchLogWriter(world.chain[0], world.settings.kafka_config(), attempts=1)
    log.own()
    world.at("driver.before-done-commit", throw, Unavailable("no reply"))
    with raises(Unavailable, "could not commit"):
        log.finish(Planned(0, "", (Range("in", "", 0, 0, 1),)), Done(0))
    assert world.cluster.is_quiet and not world.cluster.timeouts and not world.cluster.group_offsets


@scenario()
def rival_has_not_committed_its_start(world):
    """The driver must not fence it again."""
    world.deploy()
    rival = _writer(world)

    def begin_rival():
        world.at("EndTxn", time.sleep, 1)
        SCHEDULER.spawn(rival.own)
        time.sleep(0.5)

    world.at("AddPartitionsToTxn", begin_rival)
    with raises(ProducerFatal):
        _writer(world).own()
    time.sleep(1)
    rival.plan(_PLAN)
    assert world.faults.reached["InitProducerId"] == 2


@scenario()
def lock_of_a_zombie(world):
    one = SingleTask(world)
    one.run("a")
    zombie = one.task
    with patch.object(opening, "kill_zombie", lambda _: zombie.close() or True):
        assert one.open() == "nothing"
