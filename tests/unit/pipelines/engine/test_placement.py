"""Tasks spread evenly over a pool, stay where their stores are, and move only as far as a change requires."""

from collections import Counter
from pathlib import Path

import pytest

from pipelines.driver.servers.placement import moves, place
from statestore.config import StoreSpec, TaskSpec


def stage(tasks, pipeline="p"):
    return [TaskSpec(pipeline, "q", n, tasks, "b", "o", "d", StoreSpec("q", "c", "id"), Path()) for n in range(tasks)]


def pool(count):
    return [f"tls://server-{number}:9400" for number in range(count)]


@pytest.mark.parametrize("tasks", [1, 4, 7, 64])
def test_a_new_server_gets_its_share_and_nothing_else_moves(tasks):
    specs = stage(tasks)
    placed = place(specs, pool(1), {}, {})
    for count in range(2, 11):
        moved = moves(specs, pool(count), placed, {})
        assert set(moved.values()) <= {pool(count)[-1]}
        placed |= moved
        shares = Counter(placed.values())
        assert all(tasks // count <= shares[server] <= -(-tasks // count) for server in pool(count))
        assert {} == moves(specs, pool(count)[::-1], placed, {})


def test_small_stages_of_many_pipelines_spread_over_the_pool():
    shares = Counter(server for n in range(200) for server in place(stage(1, f"p{n}"), pool(4), {}, {}).values())
    assert all(35 <= shares[server] <= 65 for server in pool(4))


def test_a_task_goes_to_the_usable_server_that_opened_it_last():
    a, b, c = pool(3)
    stored = {a: {"q-0": 900.0, "q-1": 20.0}, b: {"q-0": 30.0}, c: {"q-0": 1.0, "q-2": 1.0}}
    assert {"q-0": b, "q-1": a, "q-2": a, "q-3": b} == place(stage(4), [a, b], {"q-2": a}, stored)


def test_a_drain_moves_only_that_servers_tasks_and_it_gets_the_same_ones_back():
    specs, (*others, drained) = stage(16), pool(5)
    placed = place(specs, pool(5), {}, {})
    its = {task for task, server in placed.items() if server == drained}
    moved = moves(specs, others, placed, {})
    assert its == set(moved)
    assert dict.fromkeys(its, drained) == moves(specs, pool(5), placed | moved, {drained: dict.fromkeys(its, 5.0)})
