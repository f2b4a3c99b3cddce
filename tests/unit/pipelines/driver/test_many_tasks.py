"""A small batch with work for many tasks starts Spark, and is left to it once it is warm."""

import pytest

from pipelines.config.settings import Settings
from pipelines.driver import batch_runner
from statestore.log.batch_log import Planned, Range
from tests.support.chains import idle_chain
from tests.support.feed import SQL


@pytest.mark.parametrize(
    ("limit", "offsets", "every_task", "in_spark"),
    [(2, 100, True, False), (1, 100, False, True), (1, 1, False, False), (1, 1, True, True)],
)
def test_a_stage_of_two_tasks(tmp_path, monkeypatch, limit, offsets, every_task, in_spark):
    settings = Settings(home=tmp_path, bootstrap_servers="127.0.0.1:1", small_batch_tasks=limit)
    runner, asked = idle_chain(settings, SQL.format(topic="s")).stages[0].batch_runner, []
    runner._runner.every_task = every_task
    monkeypatch.setattr(runner._spark, "ask", lambda: asked.append("spark"))
    monkeypatch.setattr(batch_runner, "warm_up_in_background", lambda *_: None)
    job = batch_runner.BatchJob(Planned(0, "plan", (Range("s", "id", 0, 0, offsets),)), runner._runner)
    runner.expect(offsets)
    assert in_spark == bool(asked)
    assert runner.is_small(job)
    runner._warm.set()
    assert in_spark != runner.is_small(job)
