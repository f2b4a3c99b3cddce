"""Clusters whose limits differ from Kafka's defaults: tombstones that never expire, and shorter transactions."""

import shutil
from contextlib import closing
from dataclasses import replace

import pytest
from confluent_kafka.admin import AdminClient

from ops.doctor.kafka import _changelog
from pipelines.metastore.deploy import keep_tombstones
from statestore.kafka.admin import Admin
from statestore.kafka.producer import ProducerFatal, TransactionalProducer
from statestore.log.batch_log import Done, Planned
from statestore.server.state_load import StateLoad
from tests.support.counting import Counting, Input, config_for
from tests.support.pipeline import settings_for
from tests.support.statestore.fixtures import ONE, TWO

HOUR_MS = 3_600_000


@pytest.fixture
def unlimited_tombstones(monkeypatch):
    """Every topic reports `delete.retention.ms` as Redpanda does by default. Kafka does not accept that value."""
    describe = AdminClient.describe_configs

    def described(*arguments, **options):
        futures = describe(*arguments, **options)
        for future in futures.values():
            future.result()["delete.retention.ms"].value = "-1"
        return futures

    monkeypatch.setattr(AdminClient, "describe_configs", described)


@pytest.mark.usefixtures("unlimited_tombstones")
class TestUnlimitedTombstoneRetention:
    def test_a_task_replays_a_tail_and_a_whole_changelog(self, world):
        world.commit_elsewhere({TWO: b"2"})
        assert world.open().records == 1
        world.close()
        shutil.rmtree(world.spec.folder)
        assert world.open().records == 2
        assert world.entries() == {ONE: b"1", TWO: b"2"}

    def test_a_stream_task_restores_its_stores(self, kafka, unique, tmp_path):
        feed = Input(kafka, unique)
        for folder in ("first", "second", "first"):
            program = Counting(config_for(kafka, unique, tmp_path / folder), ("indexed",))
            with closing(program.task):
                program.task.open()
                feed.send(3)
                program.process()
                assert program.content() == feed.expected(program)

    def test_a_deploy_does_not_shorten_it_and_doctor_accepts_it(self, kafka, unique, tmp_path, monkeypatch):
        settings = settings_for(tmp_path, kafka)
        admin = Admin(settings.kafka_config())
        admin.create(unique, partitions=1, settings={"cleanup.policy": "compact"})
        monkeypatch.setattr(Admin, "configure", lambda *_: pytest.fail("the retention was changed"))
        keep_tombstones(admin, unique)
        assert _changelog(settings, admin.configs(unique), unique).text == "compacted; tombstones are kept forever"


def test_a_rewind_and_a_load_use_the_longest_transactions_that_the_broker_allows(world, tmp_path, monkeypatch):
    # The broker allows 15 minutes.
    for module in ("rewrite", "state_load"):
        monkeypatch.setattr(f"statestore.server.{module}.LONG_TRANSACTION_MS", HOUR_MS)
    world.finish(0)
    world.finish(world.commit({TWO: b"2"}))
    assert world.rewrite(0, tmp_path / "past").deletes == 1
    with closing(StateLoad(world.kafka, f"{world.spec.pipeline}-load", [world.spec])) as load:
        load.finish(Planned(9, "plan", ()), Done(9), [None], [{}], {})
    assert world.log.done() == 9


def test_a_configured_transaction_timeout_is_never_lowered(new_world, unique):
    config = replace(new_world.kafka, transaction_timeout_ms=HOUR_MS // 2)
    producer = TransactionalProducer(config, unique, long_timeout_ms=HOUR_MS)
    with closing(producer), pytest.raises(ProducerFatal, match="timeout is larger than the maximum"):
        producer.init()
