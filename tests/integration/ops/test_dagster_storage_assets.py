"""The snapshots and dead-letter assets show what is in the object store and in Kafka."""

import confluent_kafka as ck
import dagster as dg
import pytest

from ops.actions.snapshots import repositories
from ops.dagster.dead_letters import OTHER, REASONS_MAX, observe_dead_letters
from ops.dagster.reported import latest
from ops.dagster.snapshots import observe_snapshots
from ops.machine.environment import settings_now
from pipelines.config import names
from statestore.kafka.admin import Admin
from statestore.local.checkpoint import ChangelogPosition
from statestore.snapshots.manifest import HistoryEntry, Manifest, SnapshotFile
from tests.support.ops.dagster_world import instance, report, world

__all__ = ["instance", "world"]


def shown(instance, *path):
    key = dg.AssetKey(path)
    return latest(instance, [key])[key]


def put_snapshot(world, task, batch):
    repository = repositories(world.registry.pipeline("sales"), settings_now())[f"cities-{task}"]
    manifest = Manifest(
        *("sales", "cities", task, 4, "b", 1, "plan", 1, batch, 1_000, 2_000),
        stores={"cities": ChangelogPosition("c", 10 * batch)},
        files=(SnapshotFile("1.sst", "0" * 64, 500),),
        write_id="w",
        stored_bytes=700,
        steps=(HistoryEntry(batch, {"cities": 10 * batch}, 1_000, {"0": 100 * batch}),),
    )
    repository.objects.put(repository.layout.manifest(batch), manifest.encode())


def test_a_new_snapshot_is_reported_once_with_batch_offsets_size_and_location(world, instance):
    world.deploy("sales")
    world.add_batches("sales", 4)
    assert report(observe_snapshots, instance) == []
    for task in range(4):
        put_snapshot(world, task, 2)
    put_snapshot(world, 0, 3)
    assert len(report(observe_snapshots, instance)) == 1
    assert report(observe_snapshots, instance) == []
    snapshots = shown(instance, "sales", "snapshots")
    assert (snapshots.values["batch"], snapshots.values["bytes"]) == (2, 2000)
    assert snapshots.values["stored bytes"] == 2800
    first = snapshots.rows("snapshots by task")[0]
    assert (first["batch"], first["source offsets"], first["changelog offsets"]) == (3, "0=300", "cities=30")
    manifest = snapshots.values["location"] + first["manifest"]
    assert manifest in [path.as_uri() for path in world.home.rglob("*.json")]


@pytest.fixture
def send(world, kafka, unique, monkeypatch):
    """Writes dead letters with the given reasons for a pipeline that has run."""
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", kafka)
    world.deploy(unique)
    world.add_batches(unique, 1)
    topic = names.dead_letter_topic(unique)
    Admin(settings_now().kafka_config()).create(topic, partitions=1, settings={})
    producer = ck.Producer({"bootstrap.servers": kafka})

    def send(*reasons):
        for number, reason in enumerate(reasons):
            origin = {"source-topic": "events", "source-partition": "1", "source-offset": str(number)}
            producer.produce(topic, b"x", headers={"reason": reason, **origin})
        assert producer.flush(60) == 0

    return send


def test_dead_letters_are_counted_once_by_reason(instance, unique, send):
    report(observe_dead_letters, instance)
    assert shown(instance, unique, "dead_letters").values["dead letters"] == 0
    send("value is null", "value does not fit the columns: secret")
    report(observe_dead_letters, instance)
    send("value does not fit the columns: another")
    report(observe_dead_letters, instance)
    assert report(observe_dead_letters, instance) == []
    letters = shown(instance, unique, "dead_letters")
    assert (letters.values["dead letters"], letters.values["new dead letters"]) == (3, 1)
    assert [tuple(row[c] for c in ("reason", "count", "latest source record")) for row in letters.rows("reasons")] == [
        ("value does not fit the columns", 2, "events, partition 1, offset 0"),
        ("value is null", 1, "events, partition 1, offset 0"),
    ]


@pytest.mark.full
def test_the_list_of_reasons_is_bounded_and_a_missing_topic_affects_no_other_pipeline(world, instance, unique, send):
    world.deploy("a_without_topic")
    world.add_batches("a_without_topic", 1)
    send(*(f"reason {number}" for number in range(REASONS_MAX + 5)))
    report(observe_dead_letters, instance)
    counts = {row["reason"]: row["count"] for row in shown(instance, unique, "dead_letters").rows("reasons")}
    assert (len(counts), counts[OTHER]) == (REASONS_MAX + 1, 5)
