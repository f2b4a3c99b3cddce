"""Lets a test delete the records of a compacted topic, or hasten its compaction."""

from contextlib import contextmanager

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from tests.support.topic_settings import configure


def allow_deletion(admin, topic):
    configure(admin, topic, {"cleanup.policy": "compact,delete"})


@contextmanager
def eager_cleaner(kafka):
    """Make the broker's log cleaner check for work every half second, instead of every fifteen."""
    admin = AdminClient({"bootstrap.servers": kafka})
    (broker,) = admin.list_topics(timeout=20).brokers

    def wait(milliseconds: str, operation: AlterConfigOpType) -> None:
        entry = ConfigEntry("log.cleaner.backoff.ms", milliseconds, incremental_operation=operation)
        resource = ConfigResource(ConfigResource.Type.BROKER, str(broker), incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(20)

    wait("500", AlterConfigOpType.SET)
    yield
    wait("500", AlterConfigOpType.DELETE)
