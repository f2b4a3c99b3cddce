"""The CPU budget on a model of a machine, whose running batches share the cores equally.

Input begins for all pipelines at once. Each also uses CPU time while it waits, and each batch causes work in a broker on
the same machine. The budget meters neither.
"""

import random
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import mean

import pytest

from pipelines.driver.cpu_budget import CpuBudget
from pipelines.driver.cpu_claims import RENEWAL_S

CORES, STEP_S = 2, 0.05
INPUT_AT_S = 40
# The broker's CPU time for each second that a batch uses.
BROKER_RATIO = 0.5


@dataclass
class Claims:
    cores: dict
    name: int

    def renew(self, cores):
        self.cores[self.name] = cores

    def others(self):
        return [cores for name, cores in self.cores.items() if name != self.name]


class Pipeline:
    def __init__(self, machine, claims):
        self.machine, self.cpu_s, self.left_s = machine, 0.0, 0.0
        self.starts, self.ends, self.batch = [INPUT_AT_S], [], ExitStack()
        self.budget = CpuBudget(
            CORES / 2,
            claims,
            cpu_s=lambda: self.cpu_s,
            idle_s=lambda: machine.idle_s,
            clock=lambda: machine.now,
            uniform=machine.random.uniform,
        )

    def poll(self):
        machine = self.machine
        waiting = int(200 * (machine.now - self.starts[-1]))
        if not self.left_s and waiting > 0 and not self.budget.pause_s(["q"], waiting=waiting, batch_limit=50_000):
            self.batch.enter_context(self.budget.metered("q")).is_light = True
            self.left_s = machine.batch_s * machine.random.uniform(0.9, 1.1)
            self.starts.append(machine.now)

    def work(self, offered_s):
        """Returns how much of the offered CPU time the batch and the broker have used."""
        own_s = min(self.left_s, offered_s / (1 + BROKER_RATIO))
        self.cpu_s += own_s
        self.left_s -= own_s
        if not self.left_s:
            self.batch.close()
            self.ends.append(self.machine.now)
        return own_s * (1 + BROKER_RATIO)

    def latency_s(self, since):
        """The mean time from a record's arrival to the end of its batch."""
        batches = [each for each in zip(self.starts, self.starts[1:], self.ends, strict=False) if each[1] > since]
        waits = sum((start - before) * (end - (before + start) / 2) for before, start, end in batches)
        return waits / sum(start - before for before, start, _ in batches)


class Machine:
    def __init__(self, count, *, batch_s, waiting_cores):
        self.batch_s, self.waiting_cores = batch_s, waiting_cores
        self.now = self.idle_s = self.other_cores = 0.0
        self.random, claims = random.Random(1), {}
        self.pipelines = [Pipeline(self, Claims(claims, number)) for number in range(count)]
        self.run(INPUT_AT_S)

    def run(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            for number, each in enumerate(self.pipelines):
                if (round(self.now / STEP_S) + 7 * number) % round(RENEWAL_S / STEP_S) == 0:
                    each.budget.renew()
                each.poll()
                each.cpu_s += self.waiting_cores * STEP_S
            self.now += STEP_S
            free_s = (CORES - self.waiting_cores * len(self.pipelines)) * STEP_S
            running = [each for each in self.pipelines if each.left_s]
            used_s = sum(each.work(free_s / len(running)) for each in running)
            self.idle_s += max(0.0, free_s - used_s - self.other_cores * STEP_S)

    def measure(self, seconds):
        """The idle cores, and each pipeline's latency."""
        since, idle_s = self.now, self.idle_s
        self.run(seconds)
        return (self.idle_s - idle_s) / seconds, [each.latency_s(since) for each in self.pipelines]


@pytest.mark.parametrize(
    ("count", "batch_s", "waiting_cores"), [(10, 0.25, 0.035), (30, 0.125, 0.02), (30, 0.25, 0.035), (50, 0.125, 0.02)]
)
def test_too_many_pipelines_slow_down_evenly_and_leave_idle_time(count, batch_s, waiting_cores):
    machine = Machine(count, batch_s=batch_s, waiting_cores=waiting_cores)
    # On a saturated machine, a record waits for half of a round of all batches, and its own batch takes a whole one.
    saturated_s = 1.5 * count * batch_s * (1 + BROKER_RATIO) / (CORES - count * waiting_cores)
    machine.run(20)
    assert mean(machine.measure(40)[1]) < 0.8 * saturated_s
    idle_cores, latencies = machine.measure(100)
    assert 0.15 < idle_cores < 0.3
    assert mean(latencies) < 0.65 * saturated_s
    assert max(latencies) < 1.5 * min(latencies)


def test_other_work_slows_light_pipelines_by_a_bounded_factor_and_only_while_it_lasts():
    machine, latencies = Machine(10, batch_s=0.125, waiting_cores=0.01), []
    for other_cores in (0, CORES, 0):
        machine.other_cores = other_cores
        machine.run(40)
        latencies.append(mean(machine.measure(30)[1]))
    before, during, after = latencies
    assert before < during < 3 * before
    assert before == pytest.approx(after, rel=0.25)
