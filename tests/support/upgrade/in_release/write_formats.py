"""Lets release 0.6.0 write a sample of each format that it added. It needs no broker: Kafka's records are printed as JSON.

Usage: write_formats.py HOME. The folder gets the database and a snapshot.
"""

import base64
import json
import sys
from dataclasses import replace
from pathlib import Path

from pipelines.metastore.command import Command, encode
from pipelines.metastore.decide import decide
from pipelines.metastore.deploy import _ids_of, deployed_stages
from pipelines.metastore.pipeline_body import StageEntry
from pipelines.metastore.projection import Projection
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, Statement, deploy_job, deploy_script
from pipelines.plan import Query
from pipelines.plan.stage import Stage, stage_of
from pipelines.scripts.deployment.bundle import MAIN, Bundle
from pipelines.scripts.deployment.definition import QueryRecord, Script
from pipelines.sources.rereads import Reread
from pipelines.testing.definitions import EveryTopic, Memory
from statestore.config import ObjectsConfig, RocksConfig, SnapshotConfig
from statestore.kafka.admin import Topic
from statestore.kafka.reader import Record
from statestore.local.checkpoint import ChangelogPosition, Checkpoint, TaskDatabase, checkpoint_entries
from statestore.log import batch_log
from statestore.log.batch_log import Done, Planned, Range, RollbackPoint, TaskPoint
from statestore.objects.open import open_objects
from statestore.snapshots.hashes import FileHashes
from statestore.snapshots.layout import TaskLayout
from statestore.snapshots.manifest import HistoryEntry, Manifest
from statestore.snapshots.repository import Repository
from statestore.snapshots.take import take_snapshot

SQL = """
CREATE STREAM orders (drink STRING, cups INT) WITH (kafka_topic='orders', value_format='json');
CREATE TABLE totals AS SELECT drink, SUM(cups) AS cups FROM orders GROUP BY drink;
CREATE STREAM large AS SELECT drink, cups FROM orders WHERE cups > 1;
"""
RANGE = Range("orders", "id-orders", 0, 4, 9)


class StubCluster(EveryTopic):
    """Gives a stage's topics their ids as a real deploy does, which creates no changelog for a stage without state."""

    def create_topics(self, pipeline: str, plan: Query | Stage) -> StageEntry:
        changelog = None if stage_of(plan).stateless else Topic("", f"id-{plan.name}-changelog", 1)
        return super().create_topics(pipeline, plan) | _ids_of(Topic("", f"id-{plan.name}-batches", 2), changelog)


def deploy(registry: Registry, statement: Statement) -> None:
    projection, changes = Projection(registry.engine, "default"), decide(statement, Memory(), StubCluster()).changes
    name, position = statement.pipeline, projection.position()
    head, offset = position.head, position.next_offset
    command = Command(
        name, name, head.sequence, head.hash, statement.kind, name, (), statement.text, changes, 1, reads=2
    )
    assert projection.apply([Record(None, encode(command), offset, 0)], topic_id="id", start=0, end=offset + 1) is None


def job() -> Job:
    """A script with a launch line."""
    line = {"spark.cafe.unit": "cups", "spark.jars.repositories": "http://127.0.0.1:1/maven"}
    bundle = Bundle(
        {MAIN: b"import cafe\n"}, ("--day", "1"), "/cafe/cafe.main", "/cafe", {}, entry="cafe.main", options=line
    )
    query = QueryRecord("copy", "spark", "it has no state", "its checkpoint", "topic copies", "at-least-once", "")
    script = Script("cafe.main", bundle.fingerprint, queries=(query,))
    return Job(script.to_json(), (), base64.b64encode(bundle.packed()).decode())


def write_snapshot(home: Path, plan: str) -> None:
    """An interim snapshot of batch 1."""
    stores = {"totals": ChangelogPosition("id-totals-changelog", 6)}
    store = TaskDatabase(home / "store", ["totals"], RocksConfig())
    space, entries = checkpoint_entries(Checkpoint(1, stores, 1_000, plan=plan, tasks=1))
    store.database.write({"totals": [(b"coffee", b"2"), (b"tea", b"5")], space: entries})
    store.close()
    for log in store.folder.glob("LOG*"):
        log.unlink()
    objects = ObjectsConfig((home / "snapshots").as_uri())
    repository = Repository(open_objects(objects), TaskLayout("cafe/totals/id/0/", "id-totals-batches"))
    draft = Manifest("cafe", "totals", 0, 1, "id-totals-batches", 1, plan, 0, 1, 1_000, 2_000, stores, (), "")
    draft = replace(draft, steps=(HistoryEntry(1, {"totals": 6}, 1_000, {"0": 4}),), interim=True)
    assert take_snapshot(repository, draft, store.folder, FileHashes(), SnapshotConfig(objects)).written


def driver_partition(stage: Stage) -> list[dict[str, object]]:
    """The records of a clone's batch log. Its summary covers the first three."""
    records: dict[bytes, Record] = {}

    def append(key: bytes, value: bytes) -> None:
        records[key] = Record(key, value, 10 + 2 * len(records), 0)

    append(batch_log.ORIGIN, batch_log.encode_fields(state=batch_log.COPIED, pipeline="bar", batch=0, keys=2))
    append(batch_log.DRIVER, batch_log.encode_fields())
    append(batch_log.PLAN_PREFIX + stage.fingerprint.encode(), stage.text.encode())
    append(batch_log.SUMMARY, batch_log.encode(batch_log._summarize(records, "batches")))
    append(batch_log.DONE, batch_log.encode(Done(1, caught_up_ms=1_000)))
    rollback = RollbackPoint(1, {}, {"0": 4}, (TaskPoint(1, 6, "00000000000000ab", 900, 0, {"pending": 1}),))
    append(batch_log.PLANNED, batch_log.encode(Planned(2, stage.fingerprint, (RANGE,), floor=1, rollback=rollback)))
    return [
        {"partition": 1, "offset": each.offset, "key": key.decode(), "value": each.value.decode()}
        for key, each in records.items()
    ]


def main(home: Path) -> None:
    home.mkdir()
    registry = Registry(f"sqlite:///{home}/metastore.db")
    deploy(registry, deploy_script(SQL, "cafe"))
    deploy(registry, deploy_job("cafe_script", job()))
    driver = {"pid": 7, "process_started": 1.0, "host": "host-1"}
    registry.driver_started("cafe", **driver)
    registry.driver_seen("cafe", **driver, state="failed", error="batch failed query=`totals`", servers=[])
    totals = deployed_stages(registry.pipeline("cafe"))[0].stage
    registry.close()
    write_snapshot(home, totals.fingerprint)
    name, value = Reread.of("totals", "id-letters", 3, [RANGE]).header()
    print(json.dumps({"batch log": driver_partition(totals), "reread": [name, value.decode()]}))


main(Path(sys.argv[1]))
