"""The snapshots and dead-letter assets show what is in the object store and in Kafka."""

import confluent_kafka as ck
import dagster as dg
import pytest

from ops.actions.snapshots import repositories
from ops.dagster.dead_letters import observe_dead_letters
from ops.dagster.deployed import deployed
from ops.dagster.reported import latest
from ops.dagster.snapshots import observe_snapshots, snapshot_assets
from ops.machine.environment import settings_now
from pipelines.checkpoint.state_copy import StateIndex, publish
from pipelines.config import names
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.pipeline_body import empty_body
from pipelines.plan.replay import ReplayVerdict
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.undo.points import checkpoint_point_store
from statestore.kafka.admin import Admin
from statestore.local.checkpoint import ChangelogPosition
from statestore.snapshots.manifest import HistoryEntry, Manifest, SnapshotFile
from statestore.snapshots.packs import Packed
from statestore.snapshots.points import RestorePoint
from statestore.snapshots.spark_state import state_repository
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


def test_a_copy_of_sparks_state_is_reported_like_a_task(world, instance):
    verdict = ReplayVerdict(has_state=True).to_json()
    record = QueryRecord(
        "ids", SPARK, "it reads a table", "a checkpoint", "delta /out", "exactly-once", "", replay=verdict
    )
    script = Script("job.py", "0" * 64, queries=(record,)).to_json()
    world.log.change(put(PIPELINE, "lake", {**empty_body(deployed_at=1.0), "script": script}))
    world.log.desire("lake", "stopped")
    world.add_batches("lake", 4, query="ids")
    row, settings = world.registry.pipeline("lake"), settings_now()
    store = checkpoint_point_store(row, record, "first", settings)
    publish(state_repository(store), StateIndex(2, 1_000, [], [], {}, {}, Packed()), "lake", "ids")
    store.put(RestorePoint("ids", 1_000, 2, 1, "interval"))
    assert 1 == len(snapshot_assets([deployed(row)], settings))
    assert 1 == len(report(observe_snapshots, instance))
    assert [] == report(observe_snapshots, instance)
    (task,) = shown(instance, "lake", "snapshots").rows("snapshots by task")
    assert ("ids", 2) == (task["task"], task["batch"])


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
