"""The size of batches, and the order of their steps: what keeps a query going under a backlog or a quota."""

import time
from dataclasses import replace
from functools import partial
from unittest.mock import patch

from pipelines.driver import executor, lockstep, shrink_batch
from pipelines.operators import blame
from pipelines.sources import batch_sizer
from pipelines.spark.background import run_in_background
from statestore.server.task import Task
from tests.support.simulation.clients import REJECTED
from tests.support.simulation.scenarios.world import Sums, scenario
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.spark import JobFailed, Spark


def _loads(stage, load):
    """Have each of this stage's batches report that commit load."""
    close = Task.close_stage
    return patch.object(Task, "close_stage", lambda task, staged: [close(task, staged), load][task.spec.query == stage])


@scenario(1, 1.1, 50)
def batch_is_too_long_for_a_transaction(load, world):
    """It is shortened unless it just fits, down to one record."""
    world.deploy()
    world.send(3)
    with _loads("q", load):
        world.catch_up()
    assert [size for size in world.sizes if size] == ([3] if load == 1 else [1, 1, 1])
    assert bool(world.faults.reached["driver.shortened"]) == (load > 1)


@scenario(1, 1.2)
def later_stage_limits_the_batches(load, world):
    """It must take all that the first stage has committed, so only the next batches can be shorter."""
    world.deploy(stages=2)
    world.send(13)
    with _loads("q", load):
        world.catch_up(max_records_per_batch=10)
    assert [size for size in world.sizes if size] == ([10, 3] if load == 1 else [10, 2, 1]), world.sizes
    assert not world.faults.reached["driver.shortened"]


@scenario("at once", "large", "last attempt")
def tasks_commit_in_turn(case, world):
    """Each then has all of a quota."""
    world.deploy(tasks=2)
    world.send()
    overlaps = []

    def linger():
        before = world.faults.reached["commit.begun"]
        time.sleep(0.5)
        overlaps.append(world.faults.reached["commit.begun"] > before)

    def aim():
        world.at("commit.begun", linger)

    if case == "last attempt":
        world.at("driver.job-done", world.at, "driver.job-done", aim)
        world.at("stage.closed", world.faults.fates.update, {"Produce": [REJECTED] * 2})
    else:
        aim()
    with _loads("q", 1), patch.object(executor, "_IN_TURN_LOAD", 0.5 if case == "large" else 1):
        world.drive(batch_attempts=2 if case == "last attempt" else 1)
    assert overlaps == [case == "at once"]


@scenario("sql", "one stage", "two stages")
def backlog_is_prefetched(query, world):
    """The next batch is staged once, and sees the state that this one commits. A watermark needs this one's result."""
    world.deploy(workload=Sums) if query == "sql" else world.deploy(stages=1 + (query == "two stages"))
    world.workload.send([0] * 6)
    world.at("commit.before-begin", time.sleep, 0.5)
    world.join(world.start({"until_end": True}, max_records_per_batch=2))
    assert world.faults.reached["driver.ahead"] == (0 if query == "one stage" else 2)
    assert not world.trace.logged["batch attempt failed"]
    assert world.trace.logged["staging"] == len(world.sizes) * len(world.chain)
    if query == "sql":
        assert [row["TOTAL"] for row in world.rows] == [2, 4, 6]
        assert world.trace.index("driver.ahead") < world.trace.index("commit.committed")


@scenario()
def fast_batches_grow(world):
    """Spark's first batch does not count."""
    world.deploy(workload=Sums)
    world.send(24)
    with (
        patch.multiple(batch_sizer, _FIRST_RECORDS=2, _MIN_RECORDS=1),
        patch.object(lockstep.Lockstep, "_prefetch"),
        _loads("q", 0),
    ):
        world.join(world.start({"until_end": True}, max_records_per_batch=100, target_batch_s=5))
    assert world.sizes == [2, 2, 4, 8, 8], world.sizes


@scenario()
def limits_follow_the_cores(world):
    world.deploy(workload=Sums)
    world.send(4)
    run, asked = Spark.run, []

    def limits(stage, settings, cores):
        asked.append(cores)
        return replace(batch_sizer.batch_limits(stage, settings), records=1)

    with (
        patch.object(Spark, "run", lambda *given: replace(run(*given), cores=1)),
        patch.object(lockstep, "batch_limits", limits),
        patch.object(lockstep.Lockstep, "_prefetch"),
    ):
        world.join(world.start({"until_end": True}, max_records_per_batch=2))
    assert (world.sizes, asked) == ([2, 1, 1], [1])


@scenario((2, 2), (3, 1))
def crashes_shrink_only_a_large_batch(sizes, world):
    records, kept = sizes
    world.deploy()
    world.send(records)
    world.crash("driver.planned")
    world.crash("driver.planned")
    with patch.object(shrink_batch, "_SHRINK_FACTOR", 8):
        world.catch_up()
    assert world.sizes[0] == kept


@scenario()
def reported_times_and_dead_letters(world):
    """The batch sizer leaves out the time of a search for poison records."""
    world.deploy()
    world.send(2)
    world.workload.send_poison()
    world.at("driver.refused", time.sleep, 2)
    world.at("commit.begun", time.sleep, 1)
    started = time.monotonic()
    world.drive()
    (run,) = world.last_runs
    assert run.dead_letters == 1
    assert 1 <= run.commit_seconds < 2
    assert 0 < run.searched_s < time.monotonic() - started - 1
    assert world.driver.queries[0].stages[0].began_at == {0: 0}


@scenario()
def quota_is_reported(world):
    """Only one of the tasks writes to its changelog."""
    world.deploy(tasks=2)
    world.send(1)
    world.faults.records_per_s = 4
    world.drive()
    assert world.driver.queries[0].throttled_s > 0


def _is_free(lock):
    if is_free := lock.acquire(blocking=False):
        lock.release()
    return is_free


@scenario()
def tasks_may_move_while_user_code_is_down(world):
    def is_pinned():
        lock = world.driver.queries[0].stages[0].tasks.pinned()
        return not run_in_background("move", partial(_is_free, lock)).result()

    def fail():
        SCHEDULER.spawn(lambda: time.sleep(0.2) or pins.append(is_pinned()))
        raise JobFailed(f"ConnectionError: {blame.OUTAGE}a service is down")

    pins = []
    world.deploy()
    world.send(1)
    world.at("driver.job-done", fail)
    world.at("driver.all-committed", lambda: pins.append(is_pinned()))
    world.catch_up()
    assert pins == [False, True]


@scenario()
def one_stage_has_work_left(world):
    """Its eviction takes several batches, which no input starts."""
    world.deploy(stages=2)
    world.workload.expire_one_at_a_time()
    world.send(3)
    world.drive()
    world.workload.send_later()
    pending = []
    world.at("trigger.continued", lambda: pending.append(world.driver.queries[0].lockstep.has_pending))
    world.join(world.start({"until_end": True}))
    assert sorted(row["number"] for row in world.rows if row["count"] == "expired") == [0, 1, 2]
    assert pending == [True] and not world.driver.queries[0].lockstep.has_pending
