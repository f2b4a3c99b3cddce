"""State that is too large for the changelog fails the batch before any task commits, and is blamed on a record."""

import random
import traceback
from dataclasses import replace
from types import SimpleNamespace

import pyarrow as pa
import pytest

from pipelines.driver.failures import FailureHandler
from pipelines.engine.data_errors import data_error
from pipelines.engine.record_size import ResultTooLarge
from pipelines.operators.aggregate.failures import KeysFailed
from statestore.errors import Unavailable
from tests.support.chains import ChainWorld
from tests.support.pipeline import settings_for
from tests.support.programs import CountWords, word_count, word_stage


class Hoarding(CountWords):
    """Stores 2 MB that do not compress for the word `huge`."""

    def process(self, inputs, context):
        for rows in super().process(inputs, context):
            if b"huge" in rows["__key"].to_pylist():
                context.store("counts").put(pa.array([b"hoard"]), pa.array([random.Random(1).randbytes(2_000_000)]))
            yield rows


@pytest.fixture
def world(kafka, unique, tmp_path, monkeypatch):
    world = ChainWorld(settings_for(tmp_path / "home", kafka), unique, monkeypatch)
    yield world
    world.close()


def test_an_entry_that_is_too_large_fails_before_any_task_commits(world, monkeypatch):
    counting = word_count(spark=False)
    program = replace(counting, steps=(Hoarding(), *counting.steps[1:]))
    world.deploy([(word_stage(world.sources[:1], world.output), program)])
    world.send("a b c d e f huge")
    # The driver gives what it cannot compute to Spark, which this test does without.
    failures = []

    def no_spark(_handler, _driver, _attempt, error):
        failures.append(error.__cause__)
        raise error

    monkeypatch.setattr(FailureHandler, "next_attempt", no_spark)
    with pytest.raises(Unavailable):
        world.run()
    assert [ResultTooLarge] == [type(each) for each in failures]
    assert world.stages[0][0].changelog_topic in str(failures[0])
    assert not world.records()


def from_a_worker(error):
    """The error as Spark hands it to the driver: only the text of its traceback."""
    text = "".join(traceback.format_exception(error))
    kind = SimpleNamespace(getName=lambda: "org.apache.spark.api.python.PythonException")
    return SimpleNamespace(java_exception=SimpleNamespace(getClass=lambda: kind, getMessage=lambda: text))


def test_an_oversized_group_of_a_table_aggregation_is_a_data_error():
    reason = "the state of its group is too large to store: 2000000 bytes"
    assert reason == data_error(from_a_worker(KeysFailed({b"key": reason})))
