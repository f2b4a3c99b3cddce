"""Kafka as a user's own client sees it. Uses no code of the product."""

import time
from contextlib import closing

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from tests.support.waiting import await_

TIMEOUT_S = 120


class Topics:
    def __init__(self, bootstrap_servers, **login):
        self.bootstrap_servers = bootstrap_servers
        self._client = {"bootstrap.servers": bootstrap_servers, **login}
        self._admin = AdminClient(self._client)

    def create(self, names, partitions):
        topics = [NewTopic(name, partitions, config={"retention.ms": "-1"}) for name in names]
        for created in self._admin.create_topics(topics).values():
            created.result(TIMEOUT_S)

    def produce(self, messages):
        """Send messages, each the arguments of `Producer.produce`, and return their offsets."""
        producer, delivered = Producer({**self._client, "enable.idempotence": True}), {}
        for index, message in enumerate(messages):
            producer.produce(**message, on_delivery=lambda error, sent, at=index: delivered.update({at: (error, sent)}))
        assert 0 == producer.flush(TIMEOUT_S)
        assert [] == [error for error, _ in delivered.values() if error]
        return [delivered[index][1].offset() for index in range(len(messages))]

    def read(self, *topics):
        """Every committed message of the topics, in offset order within each partition."""
        settings = {"group.id": "upgrade-test", "enable.auto.commit": False, "enable.partition.eof": True}
        consumer = Consumer({**self._client, **settings, "isolation.level": "read_committed", "fetch.wait.max.ms": 10})
        try:
            known = consumer.list_topics(timeout=TIMEOUT_S).topics
            unread = {(topic, partition) for topic in topics for partition in known[topic].partitions}
            consumer.assign([TopicPartition(topic, partition, -2) for topic, partition in unread])
            messages, deadline = [], time.monotonic() + TIMEOUT_S
            while unread:
                assert time.monotonic() < deadline, f"did not reach the end of {unread}"
                message = consumer.poll(1)
                if message is not None and message.error():
                    assert KafkaError._PARTITION_EOF == message.error().code(), message.error()
                    unread.discard((message.topic(), message.partition()))
                elif message is not None:
                    messages.append(message)
            return messages
        finally:
            consumer.close()

    def committed(self, group, topic, partitions):
        """A consumer group's offsets, as TopicPartition objects. Empty while a new broker has no group coordinator."""
        with closing(Consumer({**self._client, "group.id": group, "enable.auto.commit": False})) as consumer:
            try:
                return consumer.committed([TopicPartition(topic, number) for number in range(partitions)], TIMEOUT_S)
            except KafkaException as error:
                if error.args[0].code() not in (KafkaError.NOT_COORDINATOR, KafkaError.COORDINATOR_LOAD_IN_PROGRESS):
                    raise
                return []

    def delete_before(self, offsets):
        """Delete the records before the offsets, given by (topic, partition). A compacted topic stays compacted."""
        resources = [ConfigResource("topic", topic) for topic in {topic for topic, _ in offsets}]
        described = self._admin.describe_configs(resources)
        policies = {each.name: found.result(TIMEOUT_S)["cleanup.policy"].value for each, found in described.items()}
        compacted = [topic for topic, policy in policies.items() if policy == "compact"]
        self.configure(compacted, {"cleanup.policy": "compact,delete", "retention.ms": "-1"})
        partitions = [TopicPartition(topic, partition, offset) for (topic, partition), offset in offsets.items()]

        def deleted():
            try:
                for each in self._admin.delete_records(partitions).values():
                    each.result(TIMEOUT_S)
            except KafkaException as error:
                # A broker reports the new policy a moment before its logs follow it.
                if error.args[0].code() != KafkaError.POLICY_VIOLATION:
                    raise
                return False
            return True

        await_("the deletion of records", deleted)
        self.configure(compacted, {"cleanup.policy": "compact"})

    def configure(self, topics, settings):
        if not topics:
            return
        entries = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in settings.items()]
        resources = [ConfigResource("topic", topic, incremental_configs=entries) for topic in topics]
        for altered in self._admin.incremental_alter_configs(resources).values():
            altered.result(TIMEOUT_S)

        def applied():
            configs = [found.result(TIMEOUT_S) for found in self._admin.describe_configs(resources).values()]
            return all(config[name].value == value for config in configs for name, value in settings.items())

        await_("the new topic settings", applied)
