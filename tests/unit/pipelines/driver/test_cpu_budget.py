"""The division of a machine's CPU budget, and the pauses that keep a pipeline within its share."""

import math
import os
import subprocess
import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
from structlog.testing import capture_logs

from pipelines.config.settings import Settings
from pipelines.driver.cpu_budget import BACKLOG_OFFSETS, PAUSE_MAX_S, CpuBudget, budget_cores, share_of
from pipelines.driver.cpu_claims import EXPIRY_S, RENEWAL_S, CpuClaims
from pipelines.driver.layers import GroupCoordinator
from pipelines.driver.upstream_wait import Blocker
from pipelines.host.cpu_time import CpuTime, idle_seconds
from tests.support.waiting import await_


class Pipeline:
    """A pipeline's part of a budget of one core. Its clocks move only when a test says so."""

    def __init__(self, home, name="p", time=None):
        self.time, self.cpu_s = time or SimpleNamespace(now=0.0), 0.0
        self.budget = CpuBudget(1.0, CpuClaims(home, name), cpu_s=lambda: self.cpu_s, clock=lambda: self.time.now)
        self.budget.renew()

    def run(self, cpu_s, query="q", *, is_light=True):
        with self.budget.metered(query) as batch:
            self.cpu_s += cpu_s
            batch.is_light = is_light

    def pause_s(self, *queries, waiting=1, batch_limit=50_000):
        return self.budget.pause_s(queries or ["q"], waiting=waiting, batch_limit=batch_limit)


@pytest.fixture
def one_of_ten(tmp_path):
    for number in range(9):
        CpuClaims(tmp_path, f"other{number}").renew(0.1)
    return Pipeline(tmp_path)


@pytest.mark.parametrize(("configured", "expected"), [(None, 3), (0, 0), (0.25, 0.25)])
def test_the_default_budget_is_half_of_the_machine(monkeypatch, configured, expected):
    monkeypatch.setattr("statestore.runtime.limits.Limits.cores", lambda _: 6)
    assert expected == budget_cores(Settings(cpu_budget_cores=configured))


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([], math.inf),
        ([0, 0], math.inf),
        ([0.9], 0.5),
        ([0.2, 0.3, 0.4], 0.25),
        ([0, 0, 0.5], 0.5),
        ([0.9, 0.05], 0.45),
    ],
)
def test_busy_pipelines_get_equal_shares_of_what_the_others_leave(others, expected):
    assert expected == pytest.approx(share_of(1.0, others))


def test_a_pipeline_alone_never_pauses(tmp_path):
    pipeline = Pipeline(tmp_path)
    pipeline.run(30)
    assert 0 == pipeline.pause_s()


def test_a_pause_is_the_batchs_cpu_time_divided_by_the_share(one_of_ten):
    one_of_ten.cpu_s += 100
    one_of_ten.run(0.2)
    assert 2 == pytest.approx(one_of_ten.pause_s())
    one_of_ten.time.now = 2.5
    assert 0 == one_of_ten.pause_s()


@pytest.mark.parametrize(("busy", "expected_s"), [(2, 5), (12, 12), (50, 30)])
def test_the_longest_pause_grows_with_the_number_of_busy_pipelines(tmp_path, busy, expected_s):
    for number in range(1, 60):
        CpuClaims(tmp_path, f"other{number}").renew(1 if number < busy else 0)
    pipeline = Pipeline(tmp_path)
    pipeline.run(60)
    pipeline.run(60)
    assert (expected_s, expected_s / 10) == (pipeline.pause_s(), pipeline.budget.poll_s)


def test_the_idle_time_is_that_of_the_cores_that_the_process_may_use(monkeypatch):
    def of_first_core():
        times = psutil.cpu_times(percpu=True)[0]
        return times.idle + times.iowait

    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})
    assert of_first_core() - 0.1 <= idle_seconds() <= of_first_core() + 0.1


def test_a_single_costly_batch_causes_a_short_pause_and_leaves_no_debt(one_of_ten):
    one_of_ten.run(60)
    assert PAUSE_MAX_S == one_of_ten.pause_s()
    one_of_ten.time.now = PAUSE_MAX_S
    one_of_ten.run(0.1)
    assert 1 == pytest.approx(one_of_ten.pause_s())


def test_a_backlog_ends_a_pause_and_causes_none(one_of_ten):
    one_of_ten.run(0.2)
    assert one_of_ten.pause_s(waiting=BACKLOG_OFFSETS - 1) > 0
    assert 0 == one_of_ten.pause_s(waiting=BACKLOG_OFFSETS) == one_of_ten.pause_s(waiting=60, batch_limit=60)
    one_of_ten.run(3, is_light=False)
    assert 0 == one_of_ten.pause_s()


def test_queries_pay_from_one_share_and_overlapping_batches_count_once(one_of_ten):
    with one_of_ten.budget.metered("outer") as batch:
        one_of_ten.cpu_s += 0.1
        one_of_ten.run(0.1, "inner")
        one_of_ten.cpu_s += 0.1
        batch.is_light = True
    assert [2, 3, 0] == pytest.approx([one_of_ten.pause_s(query) for query in ("inner", "outer", "exempt")])
    assert 3 == pytest.approx(one_of_ten.pause_s("inner", "outer"))


@pytest.mark.parametrize("own_s", [0.005, 0.1])
def test_a_batch_does_not_pay_for_an_exempt_query_beside_it(one_of_ten, own_s):
    def wait(seconds, cores):
        one_of_ten.time.now += seconds
        one_of_ten.cpu_s += seconds * cores

    one_of_ten.run(0)
    for exempt_cores in (0, 6, 6, 0):
        wait(2, exempt_cores)
        with one_of_ten.budget.metered("q") as batch:
            wait(0.05, exempt_cores)
            one_of_ten.cpu_s += own_s
            batch.is_light = True
        assert own_s * 10 - 0.05 == pytest.approx(one_of_ten.pause_s(), abs=1e-9)


@pytest.mark.parametrize(("gap_s", "idle_work_s"), [(0.06, 0.02), (3, 0.04)])
def test_idle_work_does_not_excuse_a_batch_that_is_slow_on_a_full_machine(one_of_ten, gap_s, idle_work_s):
    one_of_ten.run(0)
    one_of_ten.time.now += gap_s
    one_of_ten.cpu_s += idle_work_s
    with one_of_ten.budget.metered("q") as batch:
        one_of_ten.time.now += 0.8
        one_of_ten.cpu_s += 0.1
        batch.is_light = True
    assert 1 - 0.8 == pytest.approx(one_of_ten.pause_s())


@pytest.mark.parametrize("count", [2, 7, 30])
def test_pipelines_with_unequal_costs_settle_at_equal_shares(tmp_path, count):
    clock, step_s = SimpleNamespace(now=0.0), 0.01
    pipelines = [Pipeline(tmp_path, f"p{number}", clock) for number in range(count)]
    for step in range(6_000):
        clock.now = step * step_s
        if step == 3_000:
            before = [each.cpu_s for each in pipelines]
        for number, each in enumerate(pipelines):
            if (step + 7 * number) % round(RENEWAL_S / step_s) == 0:
                each.budget.renew()
            if not each.pause_s():
                each.run(0.05 + 0.02 * (number % 3))
    used = [(each.cpu_s - earlier) / 30 for each, earlier in zip(pipelines, before, strict=True)]
    assert [1 / count] * count == pytest.approx(used, rel=0.12)


@pytest.mark.parametrize("age_s", [EXPIRY_S + 1, -3600])
def test_a_claim_that_is_not_renewed_expires(tmp_path, age_s):
    own = CpuClaims(tmp_path, "p")
    own.renew(0.5)
    CpuClaims(tmp_path, "killed").renew(0.25)
    assert [0.25] == own.others()
    os.utime(tmp_path / "cpu" / "killed", (time.time() - age_s,) * 2)
    assert [] == own.others()
    assert ["p"] == os.listdir(tmp_path / "cpu")


@pytest.mark.parametrize("text", [b"", b"\xff", b"nan", b"-1", b"inf"])
def test_a_damaged_claim_is_ignored(tmp_path, text):
    own = CpuClaims(tmp_path, "p")
    own.renew(0.5)
    (tmp_path / "cpu" / "other").write_bytes(text)
    assert [] == own.others()


def test_a_pipeline_claims_from_its_start_to_its_stop(tmp_path):
    other, budget = CpuClaims(tmp_path, "other"), CpuBudget(1.0, CpuClaims(tmp_path, "p"))
    other.renew(0)
    budget.start()
    await_("the claim", lambda: other.others() == [0], 30)
    budget.close()
    await_("the end of the claim", lambda: other.others() == [], EXPIRY_S / 2)


def test_a_folder_that_cannot_be_written_is_logged_and_pauses_nothing(tmp_path):
    (tmp_path / "cpu").touch()
    budget = CpuBudget(0.001, CpuClaims(tmp_path, "p"), cpu_s=iter(range(9)).__next__)
    with capture_logs() as logs:
        budget.start()
        await_("the warning", lambda: any("CPU budget" in each["event"] for each in logs), 30)
        with budget.metered("q") as batch:
            batch.is_light = True
        budget.close()
    assert 0 == budget.pause_s(["q"], waiting=1, batch_limit=100)


def test_the_cpu_time_includes_children_and_does_not_fall_when_they_exit():
    work = (
        "import time; input(); end = time.process_time() + 0.3\nwhile time.process_time() < end: pass\nprint(); input()"
    )
    with subprocess.Popen([sys.executable, "-uc", work], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        meter, own_s = CpuTime(), time.process_time()
        assert 0 == meter.seconds()
        child.stdin.write(b"\n")
        child.stdin.flush()
        child.stdout.readline()
        with_child = meter.seconds()
        assert with_child - (time.process_time() - own_s) > 0.15
        child.communicate(b"\n")
    assert meter.seconds() >= with_child


@pytest.mark.parametrize(
    ("state", "waited_s", "is_reported"), [("running", 11, False), ("running", 16, True), ("stopped", 6, True)]
)
def test_a_wait_for_an_upstream_pipeline_that_may_be_pausing_is_not_reported(one_of_ten, state, waited_s, is_reported):
    reader, upstream = Mock(), Mock()
    reader.name = "reader"
    gate = Mock(**{"wait.blocker": Blocker(upstream, time.monotonic() - waited_s), "lagging.stalled_by": ""})
    registry = Mock(**{"driver.return_value": SimpleNamespace(state=state, heartbeat_at=time.time())})
    coordinator = object.__new__(GroupCoordinator)
    coordinator._registry, coordinator._graph = registry, Mock(**{"upstream.return_value": [upstream]})
    coordinator._budget = one_of_ten.budget
    coordinator._rounds = [SimpleNamespace(group=[reader], gate=gate)]
    assert is_reported == bool(coordinator.trouble())
