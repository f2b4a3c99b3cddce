"""The stage driver's handling of aborted batches, stopped tasks and backfills that fail."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from pipelines.config.settings import Settings
from pipelines.driver import replanning
from pipelines.driver.backfill_sliced import SlicedBackfills
from pipelines.driver.batch_runner import BatchJob
from pipelines.driver.stage import BatchAborted
from pipelines.engine.job import StagedBatch, TaskResult
from pipelines.spark.session import SparkNotStarted
from statestore.errors import DataCorrupted, Unavailable, Unrecoverable
from statestore.log.batch_log import Done, Planned, Range, Recompute
from tests.support.chains import idle_chain
from tests.support.feed import SQL

PLANNED = Planned(7, "plan", (Range("s", "id", 0, 0, 10),), processing_ms=1)


def nothing(*_, **__):
    return None


@pytest.fixture
def chain_of(tmp_path, kafka):
    """Makes a chain of two tasks with the given metrics. Backfills fail with `error`; `seen` records its actions."""

    def make(figures, error=None):
        settings = Settings(home=tmp_path, bootstrap_servers=kafka, batch_attempts=2, small_batch_records=0)
        chain = idle_chain(settings, SQL.format(topic="s"))
        (driver,) = chain.stages
        chain.seen = seen = {"planned": [], "finished": [], "failed": [], "done": []}

        def stage(job):
            if job.planned.recompute is not None and error is not None:
                raise error
            return StagedBatch(0, 0, ())

        servers = driver.services.servers
        servers.task_metrics, servers.ensure = lambda _query: figures, nothing
        driver.batch_runner.stage, driver.batch_runner.compared = stage, None
        log = driver.batch_log
        log.epoch, log.require_newest, log.plan = 1, nothing, seen["planned"].append
        log.finish = lambda planned, _done: seen["finished"].append(planned)
        requests = SimpleNamespace(
            failed=lambda *told: seen["failed"].append(told),
            done=lambda part, *told: seen["done"].append((part.request, *told)),
        )
        chain._backfills = SlicedBackfills(driver, chain.lockstep._executor, requests, limit=100)
        driver.sources.begins = driver.sources.stable_ends = dict
        driver.sources.deleted = driver.sources.truncated = lambda *_: ()
        return chain

    return make


def task(batch, state="running"):
    return {"task": "q-0", "state": state, "batch": batch, "epoch": 1}


@pytest.mark.parametrize(
    ("figures", "known"),
    [
        ([task(6), task(6)], "nothing in the batch was committed"),
        ([task(7), task(6)], "some tasks have committed the batch, and the rest will commit it after a restart"),
        ([task(7)], "some tasks have committed the batch, and the rest will commit it after a restart"),
        # A task that does not answer, or whose last commit is not known, may have committed.
        ([task(6)], "some tasks may have committed the batch; if so, the rest will commit it after a restart"),
        (
            [task(6), task(6, "recovering")],
            "some tasks may have committed the batch; if so, the rest will commit it after a restart",
        ),
    ],
)
def test_an_abort_reports_no_commits_only_when_that_is_certain(chain_of, figures, known):
    def commit(*_, **__):
        raise Unavailable("store server has exited", task="q-1")

    chain = chain_of(figures)
    (driver,) = chain.stages
    driver.batch_runner.stage = lambda _job: StagedBatch(10, 0, (TaskResult(0, 0, 1, 0),))
    driver.services.servers.commit = commit
    with pytest.raises(Unavailable) as given_up:
        chain.lockstep._executor.execute(driver, BatchJob(PLANNED, driver.version.runner))
    assert given_up.value.hint == f"{known}; fix the cause and start the pipeline again"


@pytest.mark.parametrize(("state", "times"), [("running", 0), ("broken", 1)])
def test_a_stopped_task_is_reopened_without_a_new_batch(chain_of, state, times):
    figures, opened = [task(6), task(6, state)], []
    chain = chain_of(figures)
    (driver,) = chain.stages

    def ensure(_cause, *, only):
        opened.append(only)
        figures[1]["state"] = "running"

    driver.services.servers.ensure = ensure
    driver.sources = SimpleNamespace(refresh_metadata=nothing, partitions=0)
    chain._maintain()
    chain._maintain()
    assert [chain.name] * times == opened


PERIOD = replace(PLANNED, ranges=(Range("s", "id", 0, 10, 10),), recompute=Recompute("r", 0, 1, PLANNED.ranges))
NOTHING = replace(PERIOD, recompute=None)
NONE_COMMITTED = [task(6), {**task(6), "task": "q-1"}]
HELD = Unrecoverable("archive does not contain the requested records", partition=0)


@pytest.mark.parametrize("error", [HELD, DataCorrupted("archive file has an unexpected schema or end offset")])
def test_a_backfill_missing_from_the_archive_is_aborted_and_the_stream_continues(chain_of, error):
    chain = chain_of(NONE_COMMITTED, error)
    chain._backfills._run(PERIOD)
    failed = [("r", str(error))]
    assert {"planned": [PERIOD, NOTHING], "finished": [NOTHING], "failed": failed, "done": []} == chain.seen


@pytest.mark.parametrize("figures", [[task(7), {**task(6), "task": "q-1"}], [task(6)]])
def test_a_backfill_that_may_be_partly_committed_is_not_aborted(chain_of, figures):
    chain = chain_of(figures, HELD)
    with pytest.raises(Unrecoverable):
        chain._backfills._run(PERIOD)
    assert {"planned": [PERIOD], "finished": [], "failed": [], "done": []} == chain.seen


def test_a_backfill_whose_plan_cannot_be_written_is_left_to_the_next_driver(chain_of):
    def plan(planned):
        if planned == PERIOD:
            raise Unavailable("driver could not commit to the batches topic")

    chain = chain_of(NONE_COMMITTED)
    chain.stages[0].batch_log.plan = plan
    with pytest.raises(Unavailable):
        chain._backfills._run(PERIOD)
    assert [] == chain.seen["failed"] == chain.seen["finished"]


def resume(chain, restarts):
    """Resume the chain with an unfinished backfill that has been restarted `restarts` times."""
    (driver,) = chain.stages
    driver.newest, driver.done = restarted(restarts), Done(6)
    chain.resume()


def restarted(times):
    return replace(PERIOD, restarts=times)


@pytest.mark.parametrize("restarts", [0, 1])
def test_a_backfills_restart_is_recorded_before_it_runs_again(chain_of, restarts):
    chain = chain_of(NONE_COMMITTED)
    resume(chain, restarts)
    again = [restarted(restarts + 1)]
    assert {"planned": again, "finished": again, "failed": [], "done": [("r", 7, None)]} == chain.seen


def test_a_backfill_that_keeps_crashing_drivers_is_aborted(chain_of):
    chain = chain_of(NONE_COMMITTED, AssertionError("the period is begun again"))
    resume(chain, 2)
    told = "2 drivers crashed while computing it; try a shorter range or a lower max_records_per_batch"
    assert {"planned": [NOTHING], "finished": [NOTHING], "failed": [("r", told)], "done": []} == chain.seen


def test_a_partly_committed_backfill_is_retried_without_limit(chain_of):
    chain = chain_of([task(7), {**task(6), "task": "q-1"}])
    resume(chain, 2)
    again = [restarted(3)]
    assert {"planned": again, "finished": again, "failed": [], "done": [("r", 7, None)]} == chain.seen


def test_a_batch_is_not_finished_without_the_notes_of_every_task(chain_of):
    chain = chain_of([task(6)])
    with pytest.raises(Unavailable, match="tasks keep stopping"):
        resume(chain, 2)
    assert {"planned": [restarted(3)], "finished": [], "failed": [], "done": []} == chain.seen


def test_a_graceful_stop_does_not_count_as_a_crash_of_the_backfill(chain_of):
    chain = chain_of(NONE_COMMITTED)
    chain.abort()
    with pytest.raises(BatchAborted):
        resume(chain, 1)
    assert [restarted(2), restarted(1)] == chain.seen["planned"]
    chain = chain_of(NONE_COMMITTED, SparkNotStarted("the driver ends"))
    with pytest.raises(SparkNotStarted):
        resume(chain, 1)
    assert [restarted(2), restarted(1)] == chain.seen["planned"]


def test_an_error_while_planning_the_prefetch_does_not_fail_the_staged_batch(chain_of):
    def gone(_ends):
        raise Unavailable("partition has no leader")

    chain = chain_of([task(6)])
    (driver,) = chain.stages
    driver.offset_tracker.next_full = gone
    chain.lockstep._prefetch({0: 20}, set())
    assert driver.prefetcher.planned is None


def test_a_prefetched_batch_has_the_limit_on_similar_failures(chain_of):
    chain = chain_of([task(6)])
    (driver,) = chain.stages
    driver.offset_tracker.next_full = lambda _ends: PLANNED.ranges
    driver.batch_runner.stage = lambda job: job.judge.similar_max
    chain.lockstep._prefetch({0: 20}, set())
    assert driver.services.settings.similar_failures_max == driver.prefetcher.take(driver.prefetcher.planned)


def test_a_search_without_poison_records_replaces_a_plan_whose_commit_was_unacknowledged(chain_of, monkeypatch):
    short = replace(PLANNED, ranges=(Range("s", "id", 0, 0, 5),))
    searches, log = iter([short, PLANNED]), [PLANNED]
    monkeypatch.setattr(replanning, "without_poison_records", lambda *_, **__: next(searches))

    def plan(planned):
        log.append(planned)
        if planned == short:
            raise Unavailable("driver could not commit to the batches topic")

    (driver,) = chain_of(NONE_COMMITTED).stages
    driver.batch_log.plan = plan
    job = BatchJob(PLANNED, driver.version.runner)
    with pytest.raises(Unavailable):
        replanning.exclude_poison_records(driver, job)
    # The logged plan must match what the tasks commit, because the next driver resumes after it.
    assert PLANNED == replanning.exclude_poison_records(driver, job) == log[-1]
