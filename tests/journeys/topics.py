"""The user's other applications, which write the input and read the results with a plain Kafka client."""

import json
from collections import defaultdict

from confluent_kafka import OFFSET_END, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.support.feed import read_topic
from tests.support.waiting import await_


def send(broker, topic, *records, key):
    """Send dictionaries as JSON. The field `key` is also the record's key."""
    producer = Producer({"bootstrap.servers": broker, "enable.idempotence": True})
    errors = []
    for record in records:
        producer.produce(topic, json.dumps(record), record[key], on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    assert [None] * len(records) == errors


def values(broker, topic):
    """All committed values, by partition and then in their order."""
    return [record.value() for record in read_topic(broker, topic)]


def history(broker, topic):
    """By key, all committed values in their order, as text. A tombstone is None."""
    found = defaultdict(list)
    for record in read_topic(broker, topic):
        found[record.key().decode()].append(None if record.value() is None else record.value().decode())
    return dict(found)


def latest(broker, topic):
    """Each key's last value, unless that is a tombstone."""
    return {key: last for key, (*_, last) in history(broker, topic).items() if last is not None}


def topic_names(broker):
    admin = AdminClient({"bootstrap.servers": broker})
    return set(admin.list_topics(timeout=60).topics)


def delete_topic(broker, topic):
    admin = AdminClient({"bootstrap.servers": broker})
    admin.delete_topics([topic])[topic].result()
    await_(f"the deletion of {topic}", lambda: topic not in topic_names(broker))


def delete_records(broker, topic):
    """Empty a topic of one partition, as its retention would."""
    admin = AdminClient({"bootstrap.servers": broker})
    (deleted,) = admin.delete_records([TopicPartition(topic, 0, OFFSET_END)]).values()
    deleted.result()
