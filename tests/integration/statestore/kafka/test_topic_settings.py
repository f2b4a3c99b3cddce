"""Topic settings and topic ids on clusters that are configured differently from the local broker."""

from dataclasses import replace

import pytest

from pipelines.sources.resolve import keep_old_results, result_settings
from pipelines.sql import parse_pipeline
from statestore.config import KafkaConfig
from statestore.errors import InvalidConfig
from statestore.kafka.admin import NO_TOPIC_ID, Admin
from statestore.kafka.topic_settings import RECORD_BYTES, TIMESTAMP_LIMIT, differences
from statestore.log.changelog_topic import compacted
from tests.support.task import TaskWorld, config_of

WEEK = "604800000"


@pytest.mark.parametrize(("policy", "retention"), [("compact", "-1"), ("compact,delete", WEEK), ("delete", WEEK)])
def test_the_result_topic_gets_the_effective_retention_of_its_source(kafka, unique, policy, retention):
    admin = Admin(KafkaConfig(kafka))
    admin.create(unique, partitions=1, settings={"cleanup.policy": policy, "retention.ms": WEEK})
    sql = f"CREATE STREAM s (n INT) WITH (kafka_topic='{unique}', value_format='json'); CREATE STREAM c AS SELECT n FROM s;"
    (query,) = parse_pipeline(sql, pipeline="p", default_tasks=1).queries
    assert result_settings(query, admin)["retention.ms"] == retention
    assert keep_old_results(unique, admin) == (retention == WEEK)


def test_a_rejected_optional_setting_is_left_out_and_a_rejected_required_one_is_an_error(kafka, unique):
    admin = Admin(KafkaConfig(kafka))
    admin.create(unique, partitions=1, settings={**compacted(), "min.cleanable.dirty.ratio": "7", "segment.bytes": "5"})
    found = admin.configs(unique)
    assert compacted().items() <= found.items()
    assert (found["min.cleanable.dirty.ratio"], found["segment.bytes"]) == ("0.5", "52428800")
    with pytest.raises(InvalidConfig, match=r"kafka rejected a request.*never"):
        admin.create(f"{unique}-2", partitions=1, settings={"cleanup.policy": "never"})


def test_a_value_that_the_broker_substitutes_for_a_setting_is_not_drift():
    wanted = {**compacted(), RECORD_BYTES: "8454144"}
    old = {"cleanup.policy": "compact", "message.timestamp.type": "CreateTime", RECORD_BYTES: "8388608"}
    assert differences(wanted, old) == differences(wanted, old | {TIMESTAMP_LIMIT: "9223372036854"}) == {}
    wrong = {"cleanup.policy": "delete", TIMESTAMP_LIMIT: "3600000", RECORD_BYTES: "1000"}
    assert differences(wanted, old | wrong).keys() == wrong.keys()


def test_a_task_continues_when_its_cluster_gains_topic_ids(kafka, unique, tmp_path):
    world = TaskWorld(kafka, unique, tmp_path / "state", config_of(tmp_path / "objects"))
    world.spec = replace(world.spec, store=replace(world.spec.store, changelog_topic_id=NO_TOPIC_ID))
    world.open()
    world.commit({b"a": b"1"})
    assert world.open().plan.way.value == "nothing"
    assert (world.entries(), world.running.repository.layout.batches_topic_id) == ({b"a": b"1"}, NO_TOPIC_ID)
    world.close()
