"""Which source records a rewind can count on, and which backfills it undoes."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from confluent_kafka import Producer

from pipelines.admin.replay_input.query import QueryInputs
from pipelines.admin.replay_input.start import ReplayStart
from pipelines.admin.replay_input.topic import TopicInput
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import deploy
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import Registry
from pipelines.plan.replay import ReplayVerdict
from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput
from pipelines.plan.subscriptions import Subscriptions
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.undo.backfills import backfill_refusal, backfills_since
from pipelines.undo.on_engine import EngineRewind
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.log.batch_log import Planned, Range
from statestore.runtime.clock import now_ms
from statestore.snapshots.compaction import Compaction, CompactionHistory, change_name
from tests.support.waiting import await_

HOUR, DAY = 3_600_000, 86_400_000


@pytest.mark.parametrize(
    ("configs", "first_safe", "reason"),
    [
        ({"retention.ms": str(DAY)}, 1, "about to expire"),
        ({"cleanup.policy": "compact"}, 2, "is compacted"),
        ({"cleanup.policy": "compact", "min.compaction.lag.ms": str(DAY), "retention.ms": "1"}, 1, "is compacted"),
    ],
)
def test_rows_are_removed_only_if_their_records_will_last(settings, unique, configs, first_safe, reason):
    admin = Admin(settings.kafka_config())
    admin.create(unique, partitions=2, settings=configs)
    producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
    for age_ms in (DAY - HOUR // 2, DAY - 2 * HOUR):
        producer.produce(unique, b"v", str(age_ms), partition=1, timestamp=now_ms() - age_ms)
    assert 0 == producer.flush(30)
    topic = TopicInput(admin, unique)
    topic.require({}, removes_rows=False)
    topic.require({1: first_safe}, removes_rows=True)
    with pytest.raises(InvalidInput, match=reason):
        topic.require({1: first_safe - 1}, removes_rows=True)
    with pytest.raises(InvalidInput, match="truncated"):
        topic.require({1: 3}, removes_rows=False)


def topic_with_a_record(settings, name, configs, timestamp):
    admin = Admin(settings.kafka_config())
    admin.create(name, partitions=1, settings=configs)
    producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
    producer.produce(name, b"v", "k", timestamp=timestamp)
    assert 0 == producer.flush(30)
    return admin


def test_a_lag_that_was_raised_does_not_protect_older_records_but_a_raised_retention_does(settings, unique):
    configs = {"cleanup.policy": "compact,delete", "min.compaction.lag.ms": str(7 * DAY), "retention.ms": str(DAY)}
    admin = topic_with_a_record(settings, unique, configs, now_ms() - DAY + HOUR // 2)
    admin.configure(unique, {"retention.ms": str(7 * DAY)})
    await_("the new retention", lambda: admin.configs(unique)["retention.ms"] == str(7 * DAY))
    lags = {10: 3 * HOUR, 20: 2 * DAY}
    history = CompactionHistory(change_name(unique, at_ms, Compaction(lag, DAY)) for at_ms, lag in lags.items())
    topic = TopicInput(admin, unique, history)
    topic.require({}, removes_rows=True, at_ms=20)
    with pytest.raises(InvalidInput, match=f"has been compacted since then.* {3 * HOUR}"):
        topic.require({}, removes_rows=True, at_ms=19)
    assert [1, 0] == [len(topic.unrecorded_notes(at_ms)) for at_ms in (9, 10)]


@pytest.mark.parametrize(
    "configs", [{"retention.ms": str(DAY)}, {"cleanup.policy": "compact", "min.compaction.lag.ms": str(DAY)}]
)
def test_records_must_last_until_the_replay_starts(settings, unique, configs):
    now = now_ms()
    admin = topic_with_a_record(settings, unique, configs, now - 20 * HOUR)

    def topic(hours):
        return TopicInput(admin, unique, start=ReplayStart(now + hours * HOUR, is_scheduled=True))

    topic(3).require({}, removes_rows=True)
    with pytest.raises(InvalidInput, match="waits for the pipeline's schedule"):
        topic(4).require({}, removes_rows=True)
    assert [now + 3 * HOUR, None] == [topic(0).latest_start_ms({0: offset}, now) for offset in (0, 1)]


def test_offsets_stay_with_their_topics_when_one_is_removed_and_others_are_added(settings, unique):
    admin, names = Admin(settings.kafka_config()), [f"{unique}_{each}" for each in ("removed", "added", "unread")]
    topics = admin.create_all({name: (1, {}) for name in names})
    removed, added = (topics[name] for name in names[:2])
    definition = Subscriptions(names, [[1, 2]], {0: (0, removed.topic_id)}, has_changed=True).to_definition()
    stage = Stage("q", "q", SCRIPT, definition, tuple(map(StageInput, names)), StageOutput("out"), 1)
    inputs = QueryInputs(stage, Planned(9, "", (Range(added.name, added.topic_id, 0, 3, 3, 1),)), admin)
    assert [(removed.name, 0, 5), (added.name, 1, 0)] == [(r.topic, r.input, r.end) for r in inputs.ranges({"0": 5})]
    inputs.require_records({"0": 5}, 1)
    with pytest.raises(InvalidInput, match=f"no longer reads a source topic.*{removed.name}"):
        inputs.require_records({"0": 5}, 1, removes_rows=True)


def test_the_backfills_to_run_again_are_those_that_may_have_changed_the_querys_own_results(settings):
    with closing(Registry(settings.metastore)) as registry:
        requests = Recomputes(registry.engine)

        def ask(start, query="q", *, dry_run=False, **options):
            return requests.ask("p", query, from_ms=start, to_ms=start + 10, dry_run=dry_run, options=options)

        def run(start, **options):
            requests.slice_done(ask(start, **options), from_ms=start, to_ms=start + 10, batch=1, counts={})

        run(0)
        point_ms = now_ms() + 1
        await_("the point's time", lambda: now_ms() > point_ms)
        for start in (30, 20, 25):
            run(start)
        requests.failed(ask(50), "after its first corrections")
        requests.take(requests.get(ask(70)))
        ask(100)
        run(110, dry_run=True)
        run(120, destination="topic:other")
        run(130, query="other")
        assert ((20, 40), (50, 60), (70, 80)) == backfills_since(registry, "p", "q", point_ms)


def test_backfilled_rows_are_removed_only_while_their_records_exist(settings, unique):
    admin = Admin(settings.kafka_config())
    admin.create(unique, partitions=1, settings={"retention.ms": str(7 * DAY)})
    producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
    for hours_ago in (160, 150):
        producer.produce(unique, b"v", timestamp=now_ms() - hours_ago * HOUR)
    assert 0 == producer.flush(30)
    query = QueryRecord("q", SPARK, "", "", "", "", "", topics=(unique,))
    with closing(Registry(settings.metastore)) as registry:
        requests = Recomputes(registry.engine)

        def refusal_after(pipeline, *, days_ago, added):
            times = {"from_ms": now_ms() - days_ago * DAY, "to_ms": now_ms()}
            request = requests.ask(pipeline, "q", dry_run=False, **times)
            requests.slice_done(request, batch=1, counts={"added": added}, **times)
            return backfill_refusal(settings, registry, pipeline, query, now_ms() - DAY)

        assert refusal_after("whole", days_ago=8, added=1) is None
        admin.trim(unique, 0, before=1)
        assert refusal_after("p", days_ago=6, added=1) is None
        assert refusal_after("p", days_ago=8, added=0) is None
        assert "could not be computed again" in str(refusal_after("p", days_ago=8, added=1))
        assert backfill_refusal(settings, registry, "p", query, now_ms() + 1) is None


def test_only_records_near_a_partitions_size_limit_are_at_risk(settings, unique):
    admin = Admin(settings.kafka_config())
    admin.create(unique, partitions=2, settings={"retention.bytes": "500000"})
    producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
    for _ in range(500):
        producer.produce(unique, b"v" * 1000, partition=1, timestamp=now_ms() - 2 * HOUR)
    assert 0 == producer.flush(30)

    def risks(offset, hours=0):
        return len(TopicInput(admin, unique, start=ReplayStart(now_ms() + hours * HOUR)).size_risks({1: offset}))

    assert [1, 1, 0, 0] == [risks(offset) for offset in (0, 20, 100, 500)]
    # What has arrived within the last hour goes on arriving until the replay starts.
    for _ in range(10):
        producer.produce(unique, b"v" * 1000, partition=1)
    assert 0 == producer.flush(30)
    assert [0, 1] == [risks(400, hours) for hours in (0, 48)]


JOIN = """
CREATE STREAM orders (id STRING) WITH (kafka_topic='{topic}-orders', value_format='json', partitions=1);
CREATE TABLE users (id STRING PRIMARY KEY, city STRING) WITH (kafka_topic='{topic}', value_format='json');
CREATE TABLE cities AS SELECT city, COUNT(*) AS n FROM orders o JOIN users u ON o.id = u.id GROUP BY city;
"""


def test_a_gap_in_a_joined_table_is_a_difference_once_the_point_is_older_than_its_compaction_lag(settings, unique):
    admin = Admin(settings.kafka_config())
    configs = {"cleanup.policy": "compact", "min.compaction.lag.ms": str(HOUR)}
    topic = admin.create(unique, partitions=1, settings=configs)
    admin.create(f"{unique}-orders", partitions=1, settings={})
    # The marker of the first transaction leaves a gap at offset 1, as compaction would.
    with closing(TransactionalProducer(settings.kafka_config(), unique)) as producer:
        producer.init()
        for city in (b"Oslo", b"Bern"):
            producer.begin()
            producer.produce(unique, key=b"a", value=b'{"city": "%s"}' % city)
            producer.commit()
    with closing(Registry(settings.metastore)) as registry:
        deploy(JOIN.format(topic=unique), unique, settings, registry)
        stages = deployed_chains(registry.pipeline(unique))["cities"]
        (number,) = (number for number, each in stages[0].stage.read_inputs.items() if each.topic == unique)
        read = Range(unique, topic.topic_id, 0, 0, 3, number)

        def differences(offset, age_ms):
            rewind = EngineRewind(stages, settings, registry, removes_rows=False)
            rewind._now = Planned(1, "", (read,))
            point = SimpleNamespace(at_ms=now_ms() - age_ms, stages=[SimpleNamespace(offsets={str(read.slot): offset})])
            return " ".join(rewind.differences(point, ReplayVerdict()))

        assert "removed versions of the rows" in differences(0, 2 * HOUR)
        assert "" == differences(0, HOUR // 2) == differences(2, 2 * HOUR)
