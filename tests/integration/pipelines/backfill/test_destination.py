"""The topic that a user names for a backfill's rows must keep them."""

from dataclasses import replace

import pytest

from pipelines.backfill.topics import KafkaTopics
from pipelines.plan.periods import DAY_MS
from pipelines.plan.stage import StageInput
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin
from statestore.runtime.clock import now_ms
from tests.support.flows import FlowRun


def test_a_destination_is_created_to_keep_old_records_and_one_that_would_lose_them_is_rejected(settings, visits):
    (stage,) = FlowRun("CREATE STREAM t AS SELECT k, v FROM s;").stages
    topics = KafkaTopics(replace(stage, inputs=(StageInput(visits.topic),)), settings, dict)
    admin, name = Admin(settings.kafka_config()), f"{visits.topic}-copy"
    assert topics.destination(name, 0, create=False) is None
    assert topics.destination(name, 0, create=True).partitions == 2
    assert admin.configs(name)["retention.ms"] == "-1"
    with pytest.raises(InvalidInput, match="source"):
        topics.destination(visits.topic, 0, create=True)
    unfit = {
        "compacted": {"cleanup.policy": "compact"},
        "timestamps": {"message.timestamp.type": "LogAppendTime"},
        "old": {"retention.ms": str(DAY_MS)},
    }
    admin.create_all({f"{name}-{word}": (1, configs) for word, configs in unfit.items()})
    for word in unfit:
        with pytest.raises(InvalidInput, match=f"the destination [a-z, ]*{word}"):
            topics.destination(f"{name}-{word}", now_ms() - 2 * DAY_MS, create=True)
    assert topics.destination(f"{name}-old", now_ms(), create=True) is not None
