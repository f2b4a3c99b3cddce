"""Settings and topic properties that ksqlDB scripts use."""

import pytest
from confluent_kafka import Producer

from pipelines.metastore.deploy import KafkaResources
from pipelines.plan import same_plan
from pipelines.plan.stage import stage_from_json
from pipelines.sources.resolve import resolved_as
from pipelines.sql import parse_pipeline
from pipelines.sql.planner.pipeline import notices_of
from statestore.errors import RollforwardError
from statestore.kafka.admin import Admin

STREAM = "CREATE STREAM s (k STRING KEY, n INT) WITH (kafka_topic='{topic}', value_format='json');"


def test_a_file_sets_properties_for_the_statements_after_them():
    text = f"""SET 'cache.max.bytes.buffering' = '0'; {STREAM.format(topic="in")}
        CREATE STREAM a AS SELECT * FROM s;
        SET 'ksql.streams.auto.offset.reset' = 'LATEST';
        CREATE STREAM b AS SELECT * FROM s;
        INSERT INTO a SELECT * FROM s;
        CREATE STREAM c WITH (auto_offset_reset='earliest') AS SELECT * FROM s;
        UNSET 'auto.offset.reset';
        CREATE STREAM d AS SELECT * FROM s;"""
    pipeline = parse_pipeline(text, pipeline="p")
    assert [query.from_latest for query in pipeline.queries] == [False, True, True, False, False]
    (notice,) = notices_of(text)
    assert notice.startswith("cache.max.bytes.buffering has no effect")


def test_deploy_fixes_the_start_and_creates_topics_as_asked(settings, kafka, unique):
    world, admin = KafkaResources(settings), Admin(settings.kafka_config())
    world.require_topic(unique, 2, replicas=1, retention_ms=3_600_000)
    producer = Producer({"bootstrap.servers": kafka})
    for _ in range(3):
        producer.produce(unique, b"{}", partition=1)
    assert producer.flush(60) == 0
    queries = """SET 'auto.offset.reset' = 'latest';
        CREATE STREAM a WITH (retention_ms=31536000000) AS SELECT * FROM s;
        CREATE STREAM b WITH (replicas=9) AS SELECT * FROM s;"""
    kept, replicated = parse_pipeline(STREAM.format(topic=unique) + queries, pipeline=unique).queries
    stage = stage_from_json(world.create_topics(unique, kept)["plan"])
    assert stage.inputs[0].start == {"0": 0, "1": 3}
    assert same_plan(resolved_as(kept, stage.definition), stage.definition)
    assert [admin.configs(topic)["retention.ms"] for topic in (unique, kept.output_topic)] == ["3600000", "31536000000"]
    with pytest.raises(RollforwardError, match=r"(?i)replica"):
        world.create_topics(unique, replicated)
