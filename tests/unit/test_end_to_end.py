"""The one test of `make test` that runs a whole pipeline: a real broker, Spark, RocksDB and a SIGKILL."""

import signal
from contextlib import closing

from statestore.failpoints import arm
from tests.support.feed import SQL, Feed, create_topic
from tests.support.pipeline import PipelineUnderTest
from tests.support.stores import all_differences


def test_an_aggregate_on_spark_is_exact_after_a_kill_between_two_tasks_commits(settings, kafka, unique, points):
    create_topic(kafka, unique)
    feed = Feed(kafka, unique, seed=7)
    feed.send(900)
    on_spark = settings.model_copy(update={"small_batch_records": 0, "max_records_per_batch": 300})
    environment = {"ROLLFORWARD_FAILPOINTS": str(points)}
    with closing(PipelineUnderTest(on_spark, unique, SQL.format(topic=unique), environment)) as pipeline:
        arm(points, "driver.some-committed", passes=1)
        assert -signal.SIGKILL == pipeline.run_until_end(), pipeline.tail()
        pipeline.await_no_orphans()
        assert 0 == pipeline.run_until_end(), pipeline.tail()
        assert [] == all_differences(pipeline, feed)
        log = pipeline.log.read_text()
    assert "resuming unfinished batch" in log
    assert "staged without spark" not in log
