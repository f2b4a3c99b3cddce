"""The time up to which a removed topic may have given results."""

from confluent_kafka import Producer

from pipelines.metastore.deploy import KafkaResources
from pipelines.plan.periods import HOUR_MS
from statestore.kafka.admin import Admin
from statestore.kafka.topic_settings import FOREVER_MS, TIMESTAMP_LIMIT
from statestore.runtime.clock import now_ms


def test_it_is_the_present_unless_a_timestamp_is_in_the_future(settings, unique):
    Admin(settings.kafka_config()).create(unique, partitions=2, settings={TIMESTAMP_LIMIT: str(FOREVER_MS)})
    producer, before_ms = Producer({"bootstrap.servers": settings.bootstrap_servers}), now_ms()

    def latest_after(timestamp):
        producer.produce(unique, b"v", partition=1, timestamp=timestamp)
        assert 0 == producer.flush(30)
        return KafkaResources(settings).latest_time_ms(unique)

    assert before_ms <= latest_after(before_ms - HOUR_MS) <= now_ms()
    due_ms = before_ms + 1000 * HOUR_MS
    for timestamp in (due_ms, before_ms):
        assert due_ms < latest_after(timestamp) <= due_ms + HOUR_MS
