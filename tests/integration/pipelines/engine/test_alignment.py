"""A stage that aligns time takes all its inputs up to one event time, each input by its own kind of time."""

import json
import random
from itertools import pairwise

import pytest

from pipelines.plan import Column, Source
from pipelines.plan.stage import Stage, StageInput, StageOutput
from pipelines.sources.batch_sizer import BatchLimits, BatchSizer
from pipelines.sources.clean_cuts import CleanCuts
from pipelines.sources.idle_inputs import IdleInputs, LaggingPartitions, Lateness
from pipelines.sources.inputs import StageSources
from pipelines.sources.offset_tracker import OffsetTracker
from pipelines.sources.time_alignment import TimeCut
from pipelines.sources.time_order import TimeOrder
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.log.batch_log import Planned, slot_of
from statestore.runtime.clock import now_ms

BEGIN_MS = 1_700_000_000_000


class Inputs:
    """Input 0 has its time in the records' timestamps and input 1 in a column. Each has two partitions."""

    def __init__(self, settings, name):
        self.topics, self.times = [f"{name}-0", f"{name}-1"], {}
        Admin(settings.kafka_config()).create_all(dict.fromkeys(self.topics, (2, {"retention.ms": "-1"})))
        column = Source("S", self.topics[1], "json", (Column("AT", "at", "bigint"),), timestamp="AT")
        inputs = (StageInput(self.topics[0]), StageInput(self.topics[1], source=column))
        self.sources = StageSources(Stage("q", "q", "test", {}, inputs, StageOutput(), 1), settings)
        self.sources.refresh_metadata()
        self._producer = TransactionalProducer(settings.kafka_config(), name, transactions=False)

    def send(self, number, partition, times):
        for at in (BEGIN_MS + each for each in times):
            value, stamp = json.dumps({"at": at}).encode(), None if number else at
            self._producer.produce(self.topics[number], key=b"k", value=value, partition=partition, timestamp_ms=stamp)
        self._producer.flush()
        self.times.setdefault(slot_of(number, partition), []).extend(times)


@pytest.fixture
def inputs(settings, unique):
    return Inputs(settings, unique)


def test_no_batch_shares_a_time_with_the_next(inputs):
    chance = random.Random(1)
    for number, partition, count, last in ((0, 0, 400, 100), (0, 1, 20, 300), (1, 0, 50, 30), (1, 1, 300, 300)):
        inputs.send(number, partition, sorted(chance.randrange(last) for _ in range(count)))
    cut = TimeCut(inputs.sources.first_at, now_ms(), whole_ms=True)
    offset_tracker, batches = OffsetTracker(inputs.sources, BatchSizer(BatchLimits(60, 10**9, 1.0)), cut), []
    offset_tracker.track_partitions(inputs.sources.begins(), first=True)
    while (ranges := offset_tracker.next(inputs.sources.stable_ends())) is not None:
        batches.append([at for r in ranges for at in inputs.times[r.slot][r.start : r.end]])
        offset_tracker.advance_to(Planned(len(batches), "h", ranges))
    assert 770 == sum(map(len, batches)) and max(map(len, batches)) <= 60
    assert all(max(one) < min(following) for one, following in pairwise(batches))


def test_an_input_holds_the_others_back_until_it_has_been_idle_for_the_limit(inputs):
    clock = [0.0]
    idle, start = IdleInputs(inputs.sources, 5.0, lambda: clock[0]), inputs.sources.begins()

    def allowed(at_s):
        clock[0] = at_s
        ends = idle.held_back(start, inputs.sources.stable_ends(), 100)
        return [inputs.times.get(slot, [])[: ends[slot]] for slot in (slot_of(0, 0), slot_of(1, 1))]

    inputs.send(0, 0, [10, 20, 30])
    assert [[], []] == allowed(0)
    inputs.send(1, 1, [5, 20])
    assert [[10, 20], [5, 20]] == allowed(4) == allowed(8.9)
    assert [[10, 20, 30], [5, 20]] == allowed(9)
    inputs.send(0, 0, [40])
    inputs.send(1, 1, [35, 50])
    assert [[10, 20, 30, 40], [5, 20, 35]] == allowed(10)


@pytest.mark.parametrize("number", [0, 1], ids=["timestamps", "column"])
def test_a_partition_keeps_its_window_open_until_it_advances_or_is_idle(inputs, number):
    clock, first, second = [0.0], slot_of(number, 0), slot_of(number, 1)
    rules = {number: [Lateness(grace_ms=5, size_ms=100, advance_ms=100)]}
    lagging, start = LaggingPartitions(inputs.sources, rules, 30.0, lambda: clock[0]), inputs.sources.begins()

    def limit(at_s):
        clock[0] = at_s
        found = lagging.limit(start, inputs.sources.stable_ends())
        return found and (found[0] - BEGIN_MS, found[1])

    inputs.send(number, 0, [10, 104])
    assert limit(0) is None
    # The time before any record had to wait does not count, and an empty partition may begin where the others do.
    inputs.send(number, 0, [105, 450])
    assert (105, [first]) == limit(1000) == limit(1029)
    inputs.send(number, 1, [20, 210])
    assert (305, [first]) == limit(1031) == limit(1060)
    # A record that does not advance the partition does not keep it active.
    inputs.send(number, 1, [210])
    assert limit(1061) is None
    inputs.send(number, 1, [350, 900])
    assert (505, [second]) == limit(1062)


@pytest.mark.parametrize("times", [[], [50]], ids=["empty", "quiet"])
def test_a_restart_does_not_wait_again_for_an_idle_partition(inputs, times):
    inputs.send(0, 0, [10, 99, 150, 250])
    inputs.send(0, 1, times)

    def limit(position):
        lagging = LaggingPartitions(inputs.sources, {0: [Lateness(0, 100, 100)]}, 30.0)
        return lagging.limit({0: position, 1: len(times)}, {0: 4, 1: len(times)})

    assert ((BEGIN_MS + 100, [0]), None) == (limit(2), limit(3))


def test_a_partition_that_advances_far_behind_the_others_is_named(inputs):
    clock = [0.0]
    lagging = LaggingPartitions(inputs.sources, {0: [Lateness(0)]}, 30.0, lambda: clock[0])
    inputs.send(0, 0, [10**9])
    for step, named in enumerate(["", "", "", f"{inputs.topics[0]}-1"]):
        clock[0] = 25.0 * step
        inputs.send(0, 1, [step])
        assert lagging.limit(inputs.sources.begins(), inputs.sources.stable_ends()) is not None
        assert named == lagging.stalled_by


def test_a_transaction_marker_does_not_hold_back_the_records_after_it(inputs, settings):
    producer = TransactionalProducer(settings.kafka_config(), inputs.topics[0])
    producer.init()
    for at in (10, 20, 30):
        producer.begin()
        producer.produce(inputs.topics[0], key=None, value=b"{}", partition=0, timestamp_ms=BEGIN_MS + at)
        producer.flush()
        producer.commit()
    assert {0: 4} == inputs.sources.first_record_at(BEGIN_MS + 25, {0: 1}, 100, {0: 5})


def test_cuts_of_a_result_topic_divide_every_partition_by_time(inputs):
    chance = random.Random(2)
    for batch in range(5):
        for partition in (0, 1, 0, 1, 0):
            inputs.send(0, partition, sorted(chance.sample(range(100 * batch, 100 * batch + 100), 4)))
    inputs.send(1, 0, list(range(0, 500, 7)))
    at, ends = inputs.sources.begins(), inputs.sources.stable_ends()
    cuts = CleanCuts(inputs.sources, frozenset({0}), at, ends, 1000)

    def is_clean(time):
        found = cuts.cut(BEGIN_MS + time)
        assert all(each >= time for slot, times in inputs.times.items() for each in times[found[slot] :])
        return all(each < time for slot, times in inputs.times.items() for each in times[: found[slot]])

    clean = [time for time in range(501) if is_clean(time)]
    assert set(range(0, 501, 100)) <= set(clean) and len(clean) < 250
    for time in range(501):
        assert max(each for each in clean if each <= time) == cuts.clean_before(BEGIN_MS + time) - BEGIN_MS
        assert min(each for each in clean if each >= time) == cuts.clean_after(BEGIN_MS + time) - BEGIN_MS


@pytest.mark.parametrize("number", [0, 1], ids=["timestamps", "column"])
def test_a_batch_sorts_a_result_topic_by_time(inputs, number):
    inputs.send(number, 0, [30, 10, 20, 10])
    ranges = (inputs.sources.range(slot_of(number, 0), 0, 4),)

    def offsets(order):
        inputs.sources.sort_by({number: order})
        (each,) = inputs.sources.parts(ranges)
        return [offset for block in each.part.records() for offset in block.offsets.to_pylist()]

    assert [1, 3, 2, 0] == offsets(TimeOrder.STRICT)
    # All have the same key.
    assert [0, 1, 2, 3] == offsets(TimeOrder.WITHIN_KEYS)
