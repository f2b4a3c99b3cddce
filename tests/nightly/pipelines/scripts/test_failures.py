"""What the user reads when a script or one of its queries on Spark fails."""

import threading
from unittest.mock import Mock

import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import functions as F

from pipelines.script_runtime.hosting.failures import failure_of
from pipelines.script_runtime.queries.running import SparkQuery
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.streams import stop_query
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

ADVICE = "correct the expression"


@pytest.fixture
def lines(script_spark, tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "a.txt").write_text("word")
    return script_spark.readStream.text(str(tmp_path / "in"))


def reported(writer):
    with pytest.raises(StreamingQueryException) as raised:
        writer.trigger(availableNow=True).start().awaitTermination()
    return failure_of(raised.value, "a query failed", Secrets())


def test_the_cause_of_a_failed_query_comes_first(lines):
    def parse(word):
        raise ValueError(f"cannot parse {word}")

    def save(_frame, _batch_id):
        raise KeyError("no table")

    parsed, cast = lines.select(F.udf(parse)("value")), lines.selectExpr("int(value)")
    causes = {
        "ValueError: cannot parse word": parsed.writeStream.format("noop"),
        "KeyError: 'no table'": lines.writeStream.foreachBatch(save),
    }
    for cause, writer in causes.items():
        error = reported(writer)
        assert (error.fields["error"][: len(cause)], error.hint) == (cause, "")

    collected = lines.writeStream.foreachBatch(lambda frame, _: frame.selectExpr("int(value)").collect())
    for writer in (cast.writeStream.format("noop"), collected):
        error = reported(writer)
        assert "[CAST_INVALID_INPUT] The value 'word'" in error.fields["error"][:120]
        assert ADVICE in error.hint


def test_stopping_a_query_cancels_its_running_job(lines, script_spark):
    tracker = script_spark.sparkContext.statusTracker()
    query = lines.select(F.udf(lambda _: threading.Event().wait())("value")).writeStream.format("noop").start()
    await_("its job", tracker.getActiveJobsIds, 60)
    stop_query(query, script_spark.sparkContext)
    assert (query.awaitTermination(1), query.exception()) == (True, None)
    await_("the job's end", lambda: not tracker.getActiveJobsIds(), 60)


def test_a_stop_does_not_wait_for_the_next_trigger(lines, script_spark):
    native = lines.writeStream.format("noop").trigger(processingTime="1000 days").start()
    context, batches = script_spark.sparkContext, []
    query = SparkQuery(Mock(), Mock(), native, context, Secrets(), interval_s=0, is_continuous=False)
    query.run(batches.append, lambda: None)
    await_("its batch", lambda: batches, 60)
    query.request_stop()
    assert native.awaitTermination(60)


def test_a_spark_3_script_gets_one_error_that_names_the_ansi_setting(settings, unique, tmp_path):
    world = ScriptWorld(settings, unique, tmp_path / "project")
    script = """
    from pyspark.sql import SparkSession, functions as F
    rows = SparkSession.builder.getOrCreate().readStream.format("rate").load()
    rows.where(F.col("value").cast("boolean") == 1).writeStream.format("console").start().awaitTermination()
    """
    world.write("job.py", script)
    shown = " ".join(world.deploy(code=1).stderr.split())
    world.close()
    assert (shown.count("[DATATYPE_MISMATCH"), shown.count(ADVICE)) == (1, 1), shown
    assert 'job.py", line 4' in shown
    assert "StreamingRelation" not in shown
