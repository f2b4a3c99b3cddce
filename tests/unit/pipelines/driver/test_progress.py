"""When a batch counts as hung, and what a driver's successor learns from it."""

import math
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import Mock

import pytest

from pipelines.config.settings import Settings
from pipelines.driver.metrics import DriverMetrics
from pipelines.driver.progress import Activity, ProgressMonitor
from pipelines.host.activity import Sample, python_stacks, sample_threads, working_for
from pipelines.metastore.progress import Condition, QueryProgress, judge
from tests.support.waiting import await_

OK, LATE, STALLED, HUNG = Condition


class Driver:
    """One query in an open batch, under a fake clock."""

    def __init__(self, earlier=None, timeout_s=300, **activity):
        self.activity = replace(Activity("q", "q", step=0), **activity)
        self.sample = lambda *_: Sample()
        self.save_stacks = Mock()
        self.monitor = ProgressMonitor(lambda: [self.activity], self, timeout_s=timeout_s)
        if earlier:
            report = earlier.monitor.report()
            self.monitor.inherit(report["history"], report["usual_batches"])

    @property
    def facts(self):
        return self.monitor.facts()[0]

    def run(self, seconds):
        for _ in range(seconds // 10):
            self.monitor.tick(10)
            if judge(self.facts) is HUNG:
                break
        return judge(self.facts)

    def finish(self):
        self.activity = replace(self.activity, step=object(), trigger=object())


def test_a_silent_batch_is_late_and_then_hung_with_its_stacks_saved():
    driver = Driver()
    assert [OK, LATE, LATE, HUNG, HUNG] == [driver.run(seconds) for seconds in (70, 10, 230, 10, 10)]
    assert (1, False) == (driver.save_stacks.call_count, driver.facts.has_progressed)


@pytest.mark.parametrize(("batch_s", "allowances"), [(600, [300, 600]), (2000, [300, 600, 1200, 2400])])
def test_a_slow_batch_finishes_and_its_like_is_not_cut_off_again(batch_s, allowances):
    drivers = [Driver()]
    while drivers[-1].run(batch_s) is HUNG:
        drivers.append(Driver(drivers[-1]))
    assert allowances == [each.facts.allowance_s for each in drivers]
    drivers[-1].finish()
    later = Driver(drivers[-1])
    assert (0, OK, HUNG) == (later.facts.cuts, later.run(batch_s), later.run(2 * batch_s))


def test_only_a_hang_doubles_the_allowance_and_a_second_one_pages():
    first = Driver()
    first.run(400)
    crashed = Driver(first)
    assert STALLED is crashed.run(400)
    assert 600 == Driver(crashed).facts.allowance_s


@pytest.mark.parametrize(
    ("options", "condition"),
    [
        ({"step": None}, OK),
        ({"timeout_s": 0}, STALLED),
        ({"is_retrying": True, "retry_at": math.inf}, STALLED),
        ({"is_retrying": True}, HUNG),
    ],
    ids=["idle", "turned off", "outage", "a retry hangs"],
)
def test_the_verdict_after_an_hour(options, condition):
    assert condition is Driver(**options).run(3600)


def busy(earlier=None):
    driver = Driver(earlier)
    driver.sample = lambda *_: Sample({"rows": driver.facts.open_s // 50})
    return driver


def test_a_busy_batch_pages_when_it_is_far_older_than_usual_but_is_never_cut_off():
    driver = busy()
    assert OK is driver.run(600) is judge(driver.facts, waited_s=3600)
    assert [STALLED, STALLED] == [driver.run(20), driver.run(36_000)]
    driver.finish()
    assert [OK, STALLED] == [driver.run(1700), driver.run(200)]


def test_a_query_whose_batches_are_long_does_not_page_also_after_a_restart():
    driver = busy()
    for seconds in (500, 1400, 3600):
        assert OK is driver.run(seconds)
        driver.finish()
    assert OK is busy(driver).run(7200)


@pytest.mark.parametrize(("line", "conditions"), [("", [OK, STALLED]), ("job.py:3 in save", [HUNG, HUNG])])
def test_a_backfill_that_holds_up_its_query_pages_and_hangs_only_in_the_users_code(line, conditions):
    driver = Driver(is_backfilling=True)
    driver.sample = lambda *_: Sample(line=line)
    assert conditions == [driver.run(400), driver.run(3600)]


def test_the_time_of_a_suspended_machine_does_not_count():
    driver = Driver()
    driver.run(20)
    driver.monitor.tick(86_400)
    assert OK is judge(driver.facts)


def test_a_batch_that_ends_while_its_stacks_are_saved_is_not_hung():
    driver = Driver()
    driver.save_stacks = lambda _: driver.finish() or driver.monitor.report()
    assert (OK, 0) == (driver.run(330), Driver(driver).facts.cuts)


def test_the_metrics_show_the_verdict(tmp_path):
    facts = [QueryProgress("hourly", interval_s=3600), QueryProgress("hung", open_s=400, silent_s=400)]
    servers = Mock(**{"observe.return_value": [], "standbys.return_value": []})
    metrics = DriverMetrics("p", Settings(home=tmp_path, metrics=False), servers, [], str, lambda: facts)
    metrics.gather()

    def values(name):
        labels = [{"pipeline": "p", "query": each.query} for each in facts]
        return [metrics.registry.get_sample_value(f"rollforward_{name}", each) for each in labels]

    assert ([0, 1], [3600, 0]) == (values("query_stalled"), values("trigger_interval_seconds"))
    assert [True, False] == list(map(bool, values("commit_progress_timestamp_seconds")))


def blocks(end):
    end.wait()


def polls(end):
    attempts = 0
    while not end.wait(0.05):
        attempts += 1


def computes(end):
    while not end.is_set():
        pass


def sends_rows(end):
    for _row in range(10**9):
        if end.wait(0.05):
            return


def uses_a_pool(end):
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(lambda _row: end.wait(0.05), range(2000)))


def starts_threads(end):
    while not end.is_set():
        thread = threading.Thread(target=lambda: end.wait(0.05))
        thread.start()
        thread.join()


@contextmanager
def running(query, function):
    end = threading.Event()
    thread = threading.Thread(target=working_for(query)(function), args=(end,))
    thread.start()
    try:
        await_("the function", lambda: sample_threads(query).line.endswith(function.__name__))
        yield
    finally:
        end.set()
        thread.join()


@pytest.mark.parametrize("function", [computes, sends_rows, uses_a_pool, starts_threads])
def test_a_function_that_keeps_working_is_a_sign(function):
    def has_sign():
        """Compare consecutive samples, as the monitor does. Only `computes` may pass by its CPU time."""
        samples.append(sample_threads("q") if function is computes else replace(sample_threads("q"), cpu_s={}))
        return samples[-1].shows_progress(samples[-2])

    with running("q", function):
        samples = [sample_threads("q")]
        for _ in range(3):
            await_("a sign", has_sign)


@pytest.mark.parametrize("function", [blocks, polls])
def test_a_function_that_waits_is_none_even_beside_busy_queries(function):
    with running("q", function), running("a", computes), running("b", uses_a_pool):
        before = sample_threads("q")
        # As long as the others need for more than the share of a tick that counts as work.
        until = time.process_time() + 0.2
        await_("the others' work", lambda: time.process_time() > until)
        assert not replace(sample_threads("q"), at=before.at + 10).shows_progress(before)
        assert f"in {function.__name__}" in python_stacks()


def awaits_a_future(end):
    future = Future()
    while not end.is_set():
        wait([future], timeout=0.05)


def test_another_querys_new_threads_are_no_sign_for_one_that_waits():
    with running("q", awaits_a_future):
        before = sample_threads("q")
        with running("a", starts_threads):
            assert not replace(sample_threads("q"), cpu_s={}).shows_progress(before)
