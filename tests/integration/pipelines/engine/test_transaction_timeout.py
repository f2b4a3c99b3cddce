"""A hot task that cannot commit in time, and a small one that can: the batch is shortened before either commits."""

from dataclasses import replace

import pyarrow as pa
import pytest

from pipelines.engine.program import ArrowSegment
from statestore.log.batch_log import count_offsets
from tests.support.chains import ChainWorld
from tests.support.pipeline import settings_for
from tests.support.programs import RESULTS, word_count, word_stage

HOT = 80


def blown_up(batches, _time):
    """Each count of the word `hot` comes with 4 MB of other results."""
    for rows in batches:
        yield rows
        for _ in range(rows["__key"].to_pylist().count(b"hot")):
            yield pa.record_batch([[b"filler"] * 40, [bytes(100_000)] * 40], schema=RESULTS)


class EachRow:
    """Counts words, with a result for every record."""

    def __init__(self, schema):
        self.schema = schema

    def process(self, inputs, context):
        store, counts = context.store("counts"), {}
        for _, rows in inputs:
            keys = rows["__key"]
            totals = []
            for key, stored in zip(keys.to_pylist(), store.get(keys).to_pylist(), strict=True):
                counts[key] = counts.get(key, int(stored or 0)) + 1
                totals.append(counts[key])
            yield pa.record_batch([keys, totals], schema=self.schema)
        store.put(pa.array(counts, pa.binary()), pa.array([b"%d" % n for n in counts.values()], pa.binary()))


@pytest.fixture
def world(kafka, unique, tmp_path, monkeypatch):
    world = ChainWorld(settings_for(tmp_path / "home", kafka, transaction_timeout_s=20), unique, monkeypatch)
    yield world
    world.close()


def test_a_batch_is_shortened_before_any_task_commits(world):
    counting = word_count(spark=False)
    steps = (EachRow(counting.steps[0].schema), counting.steps[-1], ArrowSegment(blown_up, RESULTS))
    world.deploy([(word_stage(world.sources[:1], world.output), replace(counting, steps=steps))])
    world.send("a b c d " + "hot " * HOT)
    world.run_killed("driver.shortened")
    assert not world.records()
    assert count_offsets(world.chains[-1].stages[0].newest.ranges) < HOT
    world.run()
    counts = sorted((r.key, int(r.value)) for r in world.records() if r.key != b"filler")
    assert counts == [(word, 1) for word in (b"a", b"b", b"c", b"d")] + [(b"hot", n + 1) for n in range(HOT)]
    assert len(world.done) > 1
