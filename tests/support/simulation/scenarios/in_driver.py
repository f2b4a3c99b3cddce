"""Tasks in the driver: joint commits that fail, drivers of both kinds that fence each other, and the move to servers."""

import math
import time

from pipelines.driver import tasks
from pipelines.driver.servers import embedded
from statestore.errors import Fenced
from statestore.failpoints import LEAVE_POINTS
from tests.support.simulation.clients import LATE, LOST_REPLY, LOST_REQUEST, REJECTED
from tests.support.simulation.scenarios.world import raises, scenario
from tests.support.simulation.scheduler import SCHEDULER

_LIGHT = {"small_batch_records": 1000}


def _deploy(world, **shape):
    """Deploy a query whose batches are light whatever the seed has drawn, and give it some state."""
    embedded.LIGHT_OFFSETS = embedded._CHANGELOG_OFFSETS_MAX = tasks._JOINT_OFFSETS = tasks._JOINT_LOAD = math.inf
    world.deploy(tasks=2, **shape)
    world.send()
    world.catch_up(**_LIGHT)
    assert world.faults.reached["joint.joined"] and not world.driver.servers
    world.send()


@scenario(LOST_REPLY, LOST_REQUEST, LATE, REJECTED)
def failed_joint_commit(fate, world):
    _deploy(world)
    world.at("joint.joined", world.faults.fates.update, {"Produce" if fate == REJECTED else "EndTxn": [fate] * 1000})
    world.at("joint.in-doubt", world.faults.fates.clear)
    # A late request arrives in the next transaction of the same id.
    world.at("driver.before-done-commit", world.faults.end)
    world.catch_up(**_LIGHT)
    assert world.trace.logged["batch attempt failed"] == (fate != LOST_REPLY)


@scenario(
    *((point, is_new) for point in ("joint.joined", "commit.position-sent", "commit.committed") for is_new in (0, 1))
)
def zombie_in_a_joint_commit(case, world):
    """Its successor has the tasks on servers, as an earlier release does, or may have them itself."""
    point, is_new = case
    _deploy(world, stages=2)
    world.at(point, lambda: SCHEDULER.process.pause(20))
    zombie = world.start({}, **_LIGHT)
    while point in world.faults.actions:
        time.sleep(0.1)
    successor = {**_LIGHT, "home": world.machines["b"].home, "tasks_in_driver": bool(is_new)}
    for _ in range(2):
        world.catch_up(**successor)
        world.send()
    with raises(Fenced):
        world.join(zombie)
    world.catch_up(**successor)


@scenario()
def restore_point_outlasts_a_failed_joint_commit(world):
    _deploy(world)
    driver = world.start({}, **_LIGHT)
    while not driver.queries or not driver.queries[0].last_runs:
        time.sleep(0.1)
    driver.queries[0].await_available()
    servers, names = driver.queries[0].stages[0].services.servers, {"q-0", "q-1"}
    held = {task.spec.name: task.committed_batch for task in driver.embedded[0].tasks}
    servers.hold_copies(names)
    world.at("joint.joined", world.faults.fates.update, {"Produce": [REJECTED] * 1000})
    world.at("joint.in-doubt", world.faults.fates.clear)
    world.send()
    driver.queries[0].await_available()
    servers.upload_copies(names)
    assert all(task.repository.has_regular(held[task.spec.name], None) for task in driver.embedded[0].tasks)


@scenario()
def old_server_wakes_after_joint_commits(world):
    _deploy(world)
    world.at("commit.position-sent", lambda: [each.pause(20) for each in SCHEDULER.process.program.processes])
    zombie = world.start({}, **_LIGHT, tasks_in_driver=False)
    while "commit.position-sent" in world.faults.actions:
        time.sleep(0.1)
    for _ in range(2):
        world.catch_up(**_LIGHT, home=world.machines["b"].home)
        world.send()
    assert not world.driver.servers
    with raises(Fenced):
        world.join(zombie)
    world.catch_up(**_LIGHT)


@scenario(*LEAVE_POINTS)
def kill_during_the_move(point, world):
    _deploy(world, stages=2)
    world.at("own.before-init", setattr, embedded, "LIGHT_OFFSETS", 1)
    world.crash(point, **_LIGHT)
    world.catch_up(**_LIGHT)


@scenario()
def backlog_begins_on_servers(world):
    _deploy(world, stages=2)
    embedded.LIGHT_OFFSETS = 1
    world.catch_up(**_LIGHT)
    assert world.driver.servers and not world.driver.embedded


@scenario("driver.job-done", "commit.committed")
def unfinished_batch_runs_on_servers(point, world):
    _deploy(world)
    world.crash(point, **_LIGHT)
    joint_commits = world.faults.reached["joint.joined"]
    world.catch_up(**_LIGHT)
    assert world.driver.servers and not world.driver.embedded
    assert joint_commits == world.faults.reached["joint.joined"]
