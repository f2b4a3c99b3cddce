"""A new driver finds an unfinished batch, after its source, settings or code have changed."""

import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

from pipelines.admin.reset import Target, reset
from pipelines.driver import resume
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.engine import data_errors
from statestore.errors import InvariantBroken, Unavailable, Unrecoverable
from statestore.rocks.errors import translated
from tests.support.simulation.programs import Program
from tests.support.simulation.scenarios.world import kill, raises, scenario, throw


def _commit_partly(world):
    world.deploy(tasks=2)
    world.send()
    world.at("commit.before-begin", time.sleep, 1)
    world.crash("commit.committed")


def _poison(world):
    """Have the code fail on a record on which it has succeeded."""
    world.source.entries[0] = replace(world.source.entries[0], value=b"poison")


def _as_expression():
    """Have the failure look like that of a built-in expression, after which the driver searches for poison records."""
    return patch.object(data_errors, "has_own_frames", lambda _: True)


def _size(plan):
    return sum(each["end"] - each["start"] for each in plan["ranges"])


@scenario()
def recreated_source(world):
    world.deploy()
    world.send()
    world.drive()
    world.cluster.topics["in"].topic_id = "recreated"
    with raises(Unrecoverable):
        world.drive()


@scenario("driver.planned", "driver.done")
def truncated_source(point, world):
    world.deploy()
    world.send()
    world.crash(point)
    world.source.truncate(4)
    with raises(Unrecoverable):
        world.drive()
    if point == "driver.planned":
        world.workload.lost = set(world.workload.sent[4:])
    world.catch_up(accept_loss=True)
    assert world.plans[-1]["cut"] == 1
    world.send(1)
    world.catch_up()


@scenario()
def deleted_input_of_a_committed_batch(world):
    _commit_partly(world)
    entries = world.source.entries
    world.source.trim(1)
    with raises(Unrecoverable):
        world.drive()
    world.source.start, world.source.entries = 0, entries
    world.crash("driver.all-committed")
    world.source.trim(1)
    world.catch_up()


@scenario()
def partly_committed_batch_keeps_its_records(world):
    _commit_partly(world)
    entries = list(world.source.entries)
    _poison(world)
    with _as_expression(), raises(InvariantBroken):
        world.drive(max_records_per_batch=2)
    world.source.entries = entries
    world.replace()
    world.catch_up(max_records_per_batch=2)
    assert {row["version"] for row in world.rows} == {1}


@scenario("poison", "lower limit")
def tasks_do_not_report(change, world):
    """Any of them may have committed the batch, and none is known to have applied it."""
    _commit_partly(world)
    if change == "poison":
        _poison(world)
    silence = patch.multiple(
        StoreServers, task_metrics=partial(throw, Unavailable("no reply")), ensure=lambda *_, **__: None
    )
    world.at("own.after-init", silence.start)
    try:
        with _as_expression(), raises(Unavailable):
            world.drive(max_records_per_batch=2)
    finally:
        silence.stop()
    assert all(_size(plan) == 6 and not plan["refused"] for plan in world.plans)


@scenario()
def only_crashes_shrink_a_batch(world):
    world.deploy()
    world.send()
    world.crash("driver.planned")
    world.at("driver.planned", lambda: world.driver.abort())
    world.drive()
    assert not world.rows
    world.crash("driver.planned")
    assert {_size(plan) for plan in world.plans} == {6}
    world.records_max = 3
    world.catch_up()


@scenario()
def lowered_limit_cuts_off_a_poison_record(world):
    world.deploy()
    world.send(1)
    world.workload.send_poison()
    world.workload.send_poison()
    world.send(1)
    world.crash("driver.refused")
    world.records_max = 2
    world.catch_up(max_records_per_batch=2)


@scenario()
def new_code_takes_an_uncommitted_batch(world):
    world.deploy()
    world.send(3)
    entries = list(world.source.entries)
    _poison(world)
    world.crash("driver.refused")
    world.source.entries = entries
    world.replace()
    world.catch_up()
    assert {row["version"] for row in world.rows} == {2}


@scenario()
def interrupted_reset(world):
    world.deploy(stages=2)
    world.send()
    world.drive()
    world.at("rewrite.between-stages", kill)
    command = partial(reset, world.chain[0], registry=world.metastore, target=Target("earliest"), dry_run=False)
    world.join(Program(world.settings, command))
    with raises(InvariantBroken, "out of step"):
        world.drive()


@scenario()
def result_is_too_large_until_the_limit_is_raised(world):
    world.deploy()
    world.send(1)
    with patch.dict(world.cluster.topics["out"].settings, {"max.message.bytes": "100"}), raises(Unavailable):
        world.drive(on_error="stop")
    assert not world.faults.reached["commit.begun"]
    world.catch_up()


@scenario(0, 1)
def one_partition_loses_the_input_of_a_committed_batch(deleted, world):
    """The batch runs again only if all of its input is there."""
    world.deploy(partitions=2)
    world.send()
    world.crash("driver.all-committed")
    world.source.trim(deleted)
    world.drive()
    assert (len(world.plans) == 1) == bool(deleted)
    assert sorted(world.cluster.group_offsets.values()) == [3, 3]
    world.send(1)
    world.catch_up()


@scenario()
def new_code_gets_new_restarts(world):
    world.deploy()
    world.send()
    world.crash("driver.planned")
    world.crash("driver.planned")
    world.replace()
    world.drive()
    assert (world.sizes[0], world.plans[-1]["restarts"]) == (6, 1)


@scenario("stall", "failure")
def stalls_and_failures_count_as_crashes(cause, world):
    def stall():
        time.sleep(2)
        world.driver.abort()

    world.deploy()
    world.send()
    world.crash("driver.planned")
    if cause == "stall":
        world.at("driver.planned", stall)
        with patch.object(resume, "_STALL_S", 1):
            world.drive()
    else:
        world.at("driver.job-done", throw, Unavailable("a server is gone"))
        with raises(Unavailable):
            world.drive(batch_attempts=1)
    assert world.plans[-1]["restarts"] == 1


@scenario()
def batch_of_exactly_the_limit_is_kept(world):
    world.deploy()
    world.send(2)
    world.crash("driver.planned")
    world.edit_plans(processing_ms=None)
    world.drive(max_records_per_batch=2)
    assert world.sizes == [2] and world.plans[-1]["processing_ms"] > 0
    assert not world.trace.logged["shrinking a batch to max_records_per_batch"]


@scenario()
def one_task_fails_to_apply(world):
    """The batch is done only when that task has been opened again, and its notes have moved the watermark."""
    world.deploy(tasks=2)
    world.send()
    world.at("apply.before-write", throw, translated(OSError("IO error: No space left"), Path()))
    world.drive()
    assert [task["state"] for task in world.last_runs[0].task_metrics] == ["running"] * 2
    assert world.trace.logged["task opened"] == 3
    assert not world.trace.logged["batch attempt failed"]


@scenario()
def internal_topic_keeps_an_unfinished_batch(world):
    world.deploy(stages=2)
    world.send(2)
    world.at("chain.planned", lambda: world.driver.queries[0].lockstep.trim())
    world.catch_up()
    internal = world.cluster.partition(world.chain[0].stage.output.topic, 0)
    trims = world.faults.reached["chain.trimmed"]
    assert not internal.entries and trims == 1
