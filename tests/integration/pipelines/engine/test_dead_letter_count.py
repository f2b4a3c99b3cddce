"""A batch's count of dead letters is the number that it writes."""

import confluent_kafka as ck

from tests.support.feed import create_topic, read_topic
from tests.support.pipeline import PipelineUnderTest

SQL = """
CREATE STREAM visits (page VARCHAR) WITH (kafka_topic='{topic}', value_format='json');
CREATE TABLE views AS SELECT page, COUNT(*) AS n FROM visits GROUP BY page EMIT CHANGES;
CREATE STREAM copied AS SELECT page FROM visits EMIT CHANGES;
"""


def test_null_group_keys_count_and_null_values_that_pass_through_do_not(settings, kafka, unique):
    create_topic(kafka, unique, partitions=1)
    producer = ck.Producer({"bootstrap.servers": kafka})
    for value in ('{"page":"home"}', '{"page":null}', None, "not json"):
        producer.produce(unique, value)
    assert 0 == producer.flush(60)
    pipeline = PipelineUnderTest(settings, unique, SQL.format(topic=unique))
    try:
        assert 0 == pipeline.run_until_end(), pipeline.tail()
        counted = {batch.query: batch.dead_letters for batch in pipeline.registry.batches(pipeline=unique)}
    finally:
        pipeline.close()
    assert {"views": 3, "copied": 1} == counted
    assert 4 == len(read_topic(kafka, f"{unique}-dead-letters"))
