"""A stage that aligns time takes all its inputs up to one event time, each input by its own kind of time."""

import json
import random
from itertools import pairwise

import pytest

from pipelines.plan import Column, Source
from pipelines.plan.stage import Stage, StageInput, StageOutput
from pipelines.sources.batch_sizer import Bounds, Pace
from pipelines.sources.idle_inputs import IdleInputs
from pipelines.sources.inputs import StageSources
from pipelines.sources.offset_tracker import Intake
from pipelines.sources.time_alignment import TimeCut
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
        self.sources.look()
        self._producer = TransactionalProducer(settings.kafka_config(), name, transactions=False)

    def send(self, number, partition, times):
        for at in (BEGIN_MS + each for each in times):
            value, stamp = json.dumps({"at": at}).encode(), None if number else at
            self._producer.produce(self.topics[number], key=None, value=value, partition=partition, timestamp_ms=stamp)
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
    intake, batches = Intake(inputs.sources, Pace(Bounds(60, 10**9, 1.0)), cut), []
    intake.take_in(inputs.sources.begins(), first=True)
    while (ranges := intake.next(inputs.sources.stable_ends())) is not None:
        batches.append([at for r in ranges for at in inputs.times[r.slot][r.start : r.end]])
        intake.stands(Planned(len(batches), "h", ranges))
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
