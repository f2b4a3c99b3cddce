"""Each task gets the same rows in the same order, however the input is cut into blocks."""

import random
from itertools import pairwise

import pyarrow as pa
import pytest

from pipelines.engine import routing
from pipelines.formats import records
from pipelines.operators.aggregate.order import ORDER, in_record_order
from pipelines.operators.columns import KEY, OFFSET, SOURCE_PARTITION, TASK
from statestore.columnar.murmur3 import tasks_of
from tests.support.flows import FlowRun, message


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


def test_records_of_one_time_are_ordered_by_partition_and_offset_after_the_routing():
    def block(partition, *offsets):
        same = {TASK: 0, ORDER: 5, SOURCE_PARTITION: partition}
        return pa.RecordBatch.from_pylist([{**same, OFFSET: offset} for offset in offsets])

    blocks = [block(3, 0), block(0, *range(1_000)), block(0, 1_000)]
    rows = in_record_order([rows for _, rows in routing.by_key(blocks, 1)])
    assert rows[OFFSET].to_pylist() == [*range(1_001), 0]


@pytest.mark.parametrize(
    "query",
    [
        "TABLE t AS SELECT k, COUNT(*) n, SUM(v) s FROM s GROUP BY k",
        "TABLE t AS SELECT k, LATEST_BY_OFFSET(v) l, COLLECT_LIST(v) c FROM s GROUP BY k",
        "TABLE t AS SELECT k, COUNT(*) n FROM s WINDOW TUMBLING (SIZE 1 SECOND, GRACE PERIOD 0 SECONDS) GROUP BY k",
        "TABLE t AS SELECT k, COUNT(*) n FROM s WINDOW SESSION (1 SECOND, GRACE PERIOD 0 SECONDS) GROUP BY k",
        "STREAM t AS SELECT k, v, ROWPARTITION p, ROWOFFSET o FROM s",
    ],
)
def test_joining_the_small_blocks_of_many_partitions_changes_no_result(query, monkeypatch):
    def outcome(small_records):
        monkeypatch.setattr(records, "_SMALL_RECORDS", small_records)
        run = FlowRun(f"CREATE {query};")
        return run.run(sent), sorted(map(str, run.letters)), run.times, run.entries

    draw = random.Random(3)
    values = [draw.choice([number] * 9 + ["bad"]) for number in range(150)]
    sent = [message("s", draw.choice("abcdefg"), draw.randrange(1, 9_000), draw.randrange(30), v=v) for v in values]
    apart = outcome(0)
    assert apart[0] and len(apart[1]) >= values.count("bad")
    assert apart == outcome(5) == outcome(500)
