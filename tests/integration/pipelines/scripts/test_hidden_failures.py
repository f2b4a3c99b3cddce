"""Failures of a `foreachBatch` function that Spark does not report: caught errors, and a hang in a backfill."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pyarrow as pa
import pytest

from pipelines.backfill.scripts.function import BatchFunction
from pipelines.config.secrets import Secrets
from pipelines.delivery.callback import GuardedCallback
from pipelines.delivery.writes.failed import FailedWrites
from pipelines.driver.progress import ProgressMonitor
from pipelines.host.activity import Sample
from pipelines.metastore.progress import Condition, judge
from pipelines.script_runtime.queries.running import SparkQuery
from pipelines.spark.streams import stop_query
from statestore.errors import Unavailable
from tests.support.waiting import await_


@pytest.mark.parametrize(
    ("mode", "second", "warns"), [("append", "id = 0", False), ("append", "id = 1", True), ("error", "id = 1", False)]
)
def test_only_a_write_of_the_same_rows_makes_up_for_a_failed_append(script_spark, tmp_path, mode, second, warns):
    def save(batch, _batch_id):
        with suppress(Exception):
            batch.where("id = 0").write.json(str(tmp_path), mode, compression="missing")
        batch.where(second).write.json(str(tmp_path), "append")

    failed = FailedWrites("q")
    GuardedCallback(save, owner="p/q", failed_writes=failed).run(script_spark.range(2), 0, "identity")
    assert warns == bool(failed.warning)


def test_a_backfill_fails_if_its_function_catches_a_failed_write(script_spark, tmp_path):
    def save(batch, _batch_id):
        with suppress(Exception):
            batch.write.json(str(tmp_path), "errorifexists")
        with suppress(Exception):
            batch.write.json(str(tmp_path / "lake/rows"), "overwrite")

    function = BatchFunction(save, SimpleNamespace(name="q"), script_spark.range(0), lambda: None)
    (tmp_path / "lake").touch()
    with pytest.raises(Unavailable, match=r"caught a failed write.*lake/rows"):
        function.send(pa.table({"id": [7]}))
    (tmp_path / "lake").unlink()
    function.send(pa.table({"id": [7]}))
    assert ['{"id":7}\n'] == [each.read_text() for each in tmp_path.glob("lake/rows/*.json")]


@pytest.mark.parametrize(("line", "condition"), [("", Condition.STALLED), ("job.py:3 in save", Condition.HUNG)])
def test_a_backfill_that_holds_a_query_between_two_triggers_pages(script_spark, tmp_path, line, condition):
    (tmp_path / "input").write_text("row")
    writer = script_spark.readStream.text(str(tmp_path)).writeStream.format("noop")
    native, context = writer.trigger(processingTime="1000 days").start(), script_spark.sparkContext
    query = SparkQuery(Mock(), Mock(), native, context, Secrets(), interval_s=0, is_continuous=False)
    monitor = ProgressMonitor(lambda: [query.activity], Mock(sample=lambda *_: Sample(line=line)), timeout_s=300)
    try:
        query.run(Mock(), Mock())
        await_("the end of the trigger", lambda: query.activity.trigger and query.activity.step is None)
        with query.execution.held():
            for _ in range(70):
                monitor.tick(10)
            assert condition is judge(*monitor.facts())
        assert Condition.OK is judge(*monitor.facts())
    finally:
        stop_query(native, context)
