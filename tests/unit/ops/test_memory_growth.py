"""Which pipeline the memory guard blames, over hours in a container of 8 GiB. Sizes are in MiB."""

from itertools import count

import pytest

from ops.agent.memory_growth import Growth, Usage


def kills(pipelines, *, hours, starts=None):
    """`pipelines` gives a driver's size by its age in seconds. `starts` names the pipeline that starts anew at a time."""
    now, pids, killed = 0, count(), []
    growth = Growth(lambda: now)
    drivers = {name: (next(pids), 0) for name in pipelines if name != "new"}
    for now in range(0, hours * 3600, 5):
        if now in (starts or {}):
            drivers[starts[now]] = next(pids), now
        usages = [Usage(name, pid, int(pipelines[name](now - began))) for name, (pid, began) in drivers.items()]
        free = 7900 - sum(usage.size_bytes for usage in usages)
        growth.observe(usages, is_ample=free >= 1536)
        if free < 512:
            killed.append(growth.choose_victim(usages, noise_bytes=256).pipeline)
            drivers[killed[-1]] = next(pids), now
    return killed


def steady(mib):
    return lambda age: min(mib, 40 * age)


def slow_leak(age):
    return 4000 + age / 10


@pytest.mark.parametrize("at", [1000, 10_000, 13_800])
def test_a_restart_does_not_make_a_healthy_neighbour_the_victim(at):
    assert ["leaky"] * 2 == kills({"healthy": steady(2000), "leaky": slow_leak}, hours=8, starts={at: "healthy"})


def test_a_neighbour_that_started_in_a_nearly_full_container_is_not_the_victim():
    assert ["leaky"] == kills({"new": steady(2000), "leaky": slow_leak}, hours=5, starts={12_000: "new"})


def test_a_small_pipeline_that_leaks_again_and_again_never_costs_the_largest():
    killed = kills({"large": steady(5000), "leaky": lambda age: 3 * age}, hours=2)
    assert len(killed) > 5 and {"leaky"} == set(killed)


def test_a_leak_that_keeps_a_new_pipeline_from_starting_is_found():
    assert "leaky" == kills({"new": steady(2000), "leaky": slow_leak}, hours=6, starts={15_000: "new"})[-1]


def test_the_memory_that_a_restart_frees_does_not_excuse_a_leak():
    growth = Growth(lambda: now)
    for at, leaky, pid, healthy in [
        (0, 4000, 2, 2000),
        (300, 4000, 2, 2000),
        (9000, 5350, 2, 2000),
        (9005, 5350, 3, 100),
        (9060, 5351, 3, 2050),
    ]:
        now = at
        usages = [Usage("leaky", 1, leaky), Usage("healthy", pid, healthy)]
        growth.observe(usages, is_ample=7900 - leaky - healthy >= 1536)
    assert "leaky" == growth.choose_victim(usages, noise_bytes=256).pipeline
