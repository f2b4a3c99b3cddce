"""Each task gets the same rows in the same order, however the input is cut into blocks."""

import random
from itertools import pairwise

import pyarrow as pa
import pytest

from pipelines.engine import routing
from pipelines.operators.columns import KEY, TASK
from statestore.columnar.murmur3 import tasks_of


def keyed(count):
    return pa.record_batch({KEY: [b"%d" % (number % 701) for number in range(count)], "number": range(count)})


@pytest.mark.parametrize("tasks", [1, 3, 256])
@pytest.mark.parametrize("block_bytes", [1, 10_000, 2**25])
def test_routing_does_not_depend_on_the_blocks(tasks, block_bytes, monkeypatch):
    monkeypatch.setattr(routing, "_BLOCK_BYTES", block_bytes)
    rows, draw = keyed(5_000), random.Random(tasks + block_bytes)
    owners = tasks_of(rows[KEY], tasks).tolist()
    addressed = pa.record_batch({TASK: pa.array(owners, pa.int32()), "number": rows["number"]})
    cuts = [0, 0, *sorted(draw.choices(range(len(rows)), k=20)), len(rows)]
    blocks = [(addressed if draw.random() < 0.2 else rows)[start:end] for start, end in pairwise(cuts)]
    found = [[] for _ in range(tasks)]
    for task, piece in routing.by_key(blocks, tasks):
        found[task] += piece["number"].to_pylist()
    assert [[number for number, owner in enumerate(owners) if owner == task] for task in range(tasks)] == found


def test_blocks_are_concatenated_only_for_many_tasks_and_up_to_a_size(monkeypatch):
    blocks = [keyed(10_000)] * 6

    def pieces(tasks):
        return len(list(routing.by_key(blocks, tasks))) / tasks

    assert (6, 1) == (pieces(4), pieces(64))
    monkeypatch.setattr(routing, "_BLOCK_BYTES", 2 * blocks[0].nbytes)
    assert 3 == pieces(64)
