"""The retry loop of a batch: what follows each kind of failure."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from pipelines.config.settings import Settings
from pipelines.driver import executor, failures
from pipelines.driver.batch_runner import BatchJob
from pipelines.driver.retries import Replanned
from pipelines.engine.job import StagedBatch
from pipelines.engine.sink_runner import RetryLater
from pipelines.engine.user_errors import NoWitness, Outage
from pipelines.spark.background import run_in_background
from statestore.errors import Unavailable
from statestore.log.batch_log import Planned
from tests.support.chains import idle_chain
from tests.support.feed import SQL

PLANNED = Planned(0, "plan", ())
SHORTER = replace(PLANNED, plan="replan")
LOST, BAD_RECORD, SINK_DOWN = Unavailable("server lost"), Unavailable("bad record"), RetryLater("sink down")
SERVICE_DOWN, NO_WITNESS = Outage("service down"), NoWitness("no witness")


def nothing(*_, **__):
    return None


@pytest.fixture
def batch(tmp_path, monkeypatch):
    """`run` executes a batch whose stagings and searches raise the given errors in turn, and returns its steps."""
    settings = Settings(home=tmp_path, bootstrap_servers="127.0.0.1:1", batch_attempts=3, on_error="dead-letter")
    chain = idle_chain(settings, SQL.format(topic="s"))
    (driver,) = chain.stages
    steps, errors, shown = [], [], []

    def step(name, result=None):
        def take(*_, **__):
            steps.append(name)
            if result is not None and errors:
                raise errors.pop(0)
            return result

        return take

    def pause(seconds):
        steps.append(f"{seconds:g}s")
        shown.append(chain.waiting_for)

    def run(*raised):
        errors.extend(raised)
        chain.lockstep._executor.execute(driver, BatchJob(PLANNED, driver.version.runner))
        assert "" == chain.waiting_for == chain.failures.failure
        return " ".join(steps)

    runner, staged = driver.batch_runner, StagedBatch(0, 0, ())
    runner.small, runner.stage = step("driver", staged), step("spark", staged)
    runner.refresh_size_limits = driver.tasks.open = driver.batch_log.require_newest = nothing
    driver.batch_log.plan = lambda planned: steps.append(planned.plan)
    driver.tasks.commit, driver.finish, driver.stopping.wait = step("commit"), step("finish"), pause
    chain.lockstep._executor.samples.find_witnesses = step("witnesses")
    monkeypatch.setattr(executor, "exclude_poison_records", step("search", SHORTER))
    monkeypatch.setattr(failures, "data_error", lambda error, _: "overflow" if error is BAD_RECORD else None)
    return SimpleNamespace(run=run, chain=chain, runner=runner, shown=shown)


def test_after_an_outage_the_driver_tries_again_until_the_last_attempt(batch):
    assert "plan driver driver driver spark commit finish" == batch.run(LOST, LOST, LOST)


def test_the_last_failure_is_raised_and_stays_in_the_status(batch):
    with pytest.raises(Unavailable, match="batch failed"):
        batch.run(*[LOST] * 4)
    assert "server lost" in batch.chain.failures.failure


def test_a_warm_spark_takes_over_after_any_failure(batch):
    batch.runner._warm.set()
    assert "plan driver spark commit finish" == batch.run(LOST)


def test_a_search_is_repeated_until_it_gives_a_plan(batch):
    assert "plan driver search search spark commit finish" == batch.run(BAD_RECORD, LOST)


def test_a_new_plan_costs_no_attempt_and_is_logged_again_after_a_failure(batch):
    assert f"plan driver {'replan driver ' * 3}commit finish" == batch.run(Replanned(SHORTER), LOST, LOST)


def test_waiting_for_a_sink_costs_no_attempt(batch):
    waits = " ".join(f"driver {seconds}s" for seconds in (0.5, 1, 2, 4, 8, 16, 30, 30))
    assert f"plan {waits} driver commit finish" == batch.run(*[SINK_DOWN] * 8)
    assert {"sink down"} == set(batch.shown)


def test_the_attempts_start_over_while_user_code_fails(batch):
    batch.chain.failures.outlast_outages()
    steps = batch.run(*[LOST] * 3, *[SERVICE_DOWN] * 3)
    assert "plan driver driver driver spark 0.5s plan driver 1s plan driver 2s plan driver commit finish" == steps
    assert all("service down" in each for each in batch.shown)


def test_a_run_to_the_end_of_its_input_tries_user_code_three_times(batch):
    with pytest.raises(Outage):
        batch.run(*[SERVICE_DOWN] * 3)
    assert (2, "") == (len(batch.shown), batch.chain.waiting_for)


def test_only_the_first_lack_of_a_witness_is_retried_at_once(batch):
    steps = batch.run(NO_WITNESS, NO_WITNESS)
    assert "plan driver plan witnesses driver 0.5s plan witnesses driver commit finish" == steps


def test_tasks_may_move_while_a_batch_waits_for_user_code(batch):
    (driver,) = batch.chain.stages
    lock, movable = driver.tasks.pinned(), []

    def try_move():
        movable.append(lock.acquire(blocking=False))
        if movable[-1]:
            lock.release()

    driver.stopping.wait = driver.tasks.commit = lambda *_, **__: run_in_background("move", try_move).result()
    batch.run(SERVICE_DOWN)
    assert [True, False] == movable
