"""The driver works off a short backlog before it starts Spark."""

import pytest

from pipelines.config.settings import Settings
from pipelines.driver import batch_runner
from pipelines.spark.session import SparkStart
from tests.support.chains import idle_chain
from tests.support.feed import SQL


@pytest.fixture
def runner(tmp_path, monkeypatch):
    settings = Settings(home=tmp_path, bootstrap_servers="127.0.0.1:1", small_batch_records=100)
    monkeypatch.setattr(batch_runner, "warm_up_in_background", lambda *_: None)
    runner = idle_chain(settings, SQL.format(topic="s")).stages[0].batch_runner
    runner._spark = SparkStart(object)
    return runner


@pytest.mark.parametrize(
    ("backlogs", "postpones", "asked"),
    [([100], False, False), ([101], True, False), ([3_000], True, False), ([3_000, 100], False, False),
     ([3_001], False, True), ([200, 3_001, 200], False, True)],
)  # fmt: skip
def test_only_a_long_backlog_starts_spark_at_once(runner, backlogs, postpones, asked):
    for offsets in backlogs:
        runner.expect(offsets)
    assert (postpones, asked) == (runner.postpones_spark, runner._spark.is_asked)


def test_a_short_backlog_that_lasts_starts_spark(runner, monkeypatch):
    monkeypatch.setattr(batch_runner, "_SHORT_BACKLOG_S", 0.0)
    runner.expect(101)
    assert (False, True) == (runner.postpones_spark, runner._spark.is_asked)


@pytest.mark.parametrize(("offsets", "postpones", "asked"), [(2, False, False), (3, True, False), (61, False, True)])
def test_a_backlog_of_few_large_records_counts_by_its_bytes(runner, offsets, postpones, asked):
    runner._sizer.expect(Settings().small_batch_bytes / 2)
    runner.expect(offsets)
    assert (postpones, asked) == (runner.postpones_spark, runner._spark.is_asked)
