"""A query on Spark whose lag is unknown is not healthy while its function hangs."""

from contextlib import closing

import confluent_kafka as ck
import pytest

from ops.observability.verdict import verdicts
from ops.scripts.deploy import deploy_script
from pipelines.metastore.registry import Registry
from pipelines.scripts.deployment.definition import Request
from tests.support.feed import create_topic
from tests.support.pipeline import PipelineUnderTest, settings_for
from tests.support.waiting import await_

pytestmark = pytest.mark.full
SCRIPT = """
import os, sys, time
from pyspark.sql import SparkSession

kafka, topic, gate = sys.argv[1:]

def wait(frame, batch_id):
    while os.path.exists(gate):
        time.sleep(0.1)

source = SparkSession.builder.getOrCreate().readStream.format("kafka").option("kafka.bootstrap.servers", kafka)
source.load(subscribePattern=topic, startingOffsets="earliest").writeStream.foreachBatch(wait).start().awaitTermination()
"""


def test_the_status_warns_until_the_batch_ends(kafka, unique, tmp_path):
    settings = settings_for(tmp_path / "home", kafka, check_output_age_s_max=2)
    script, gate = tmp_path / "project" / "job.py", tmp_path / "gate"
    script.parent.mkdir()
    script.write_text(SCRIPT)
    gate.touch()
    create_topic(kafka, unique, 1)
    producer = ck.Producer({"bootstrap.servers": kafka})
    producer.produce(unique, b"a")
    assert 0 == producer.flush(30)
    with closing(Registry(settings.metastore)) as registry:
        deploy_script(Request(unique, script, (kafka, unique, str(gate)), directory=script.parent), settings, registry)
    with closing(PipelineUnderTest(settings, unique, None)) as pipeline:

        def verdict():
            return verdicts(settings, pipeline.registry)[unique]

        pipeline.start()
        await_("the warning", lambda: verdict().headline == "Running, in a long batch", 120, tail=pipeline.tail)
        assert "warning" == verdict().health
        gate.unlink()
        await_("a healthy status", lambda: verdict().health == "ok", tail=pipeline.tail)
