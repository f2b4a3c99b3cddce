"""The working tree reads the formats that release 0.6.0 added, as its code wrote them (see `write_formats.py`).

When a reader moves or changes its signature, adapt the test. The files and the expected values stay.
"""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from pipelines.config.settings import Settings
from pipelines.metastore.database import NEWEST
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import Registry
from pipelines.metastore.stored_failure import stored_failure
from pipelines.scripts.deployment import stored_code
from pipelines.scripts.deployment.definition import Script
from pipelines.sources.rereads import Reread, read_rereads
from statestore.config import ObjectsConfig, RocksConfig
from statestore.kafka.reader import Record
from statestore.local.checkpoint import TaskDatabase
from statestore.log.batch_log import BatchesLog, Done, Range, TaskPoint
from statestore.objects.open import open_objects
from statestore.snapshots.layout import TaskLayout
from statestore.snapshots.repository import Repository
from statestore.snapshots.restore import restore_snapshot
from tests.support.upgrade.installation import SIXTH_RELEASE
from tests.support.upgrade.make_golden import GOLDEN, unpack_folders
from tests.unit.upgrade.test_golden import RecordedTopic

RECORDS = json.loads((GOLDEN / f"records_{SIXTH_RELEASE}.json").read_text())


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return unpack_folders(tmp_path, f"folders_{SIXTH_RELEASE}.tar.xz") / "home"


@pytest.fixture
def registry(home: Path) -> Iterator[Registry]:
    with closing(Registry(f"sqlite:///{home}/metastore.db")) as opened:
        yield opened


def revision_of(home: Path) -> str:
    with closing(sqlite3.connect(home / "metastore.db")) as database:
        return database.execute("SELECT version_num FROM alembic_version").fetchone()[0]


def test_database_0016_is_migrated_and_keeps_its_pipelines_and_its_failed_driver(home):
    assert "0016" == revision_of(home)
    with closing(Registry(f"sqlite:///{home}/metastore.db")) as registry:
        assert ["cafe", "cafe_script"] == [row.name for row in registry.pipelines()]
        row, driver = registry.pipeline("cafe"), registry.driver("cafe")
        assert [row.revision] == [each.number for each in row.revisions]
        assert ("failed", "batch failed query=`totals`") == (driver.state, driver.error)
        assert stored_failure(driver, row.deployed_at) is None
    assert revision_of(home) == NEWEST


def test_a_stage_without_state_has_no_changelog(registry):
    totals, large = deployed_stages(registry.pipeline("cafe"))
    assert (True, False) == (totals.has_changelog, large.has_changelog)
    assert {(large.batches_topic, "id-large-batches")} == {spec.generation_topic for spec in large.task_specs(Path())}


def test_an_unencrypted_launch_line_is_read_and_keeps_its_fingerprint(registry, home):
    script = Script.from_json(registry.pipeline("cafe_script").script)
    bundle = stored_code.load(Settings(home=home), registry, "cafe_script", script.code)
    assert script.code == bundle.fingerprint
    assert ("cafe.main", ("--day", "1")) == (bundle.entry, bundle.arguments)
    assert {"spark.cafe.unit": "cups", "spark.jars.repositories": "http://127.0.0.1:1/maven"} == bundle.options
    assert [("copy", "spark", None)] == [(query.name, query.engine, query.differences) for query in script.queries]


def test_snapshot_manifest_3_restores(home):
    objects = open_objects(ObjectsConfig((home / "snapshots").as_uri()))
    repository = Repository(objects, TaskLayout("cafe/totals/id/0/", "id-totals-batches"))
    manifest = repository.read(1)
    assert (3, True, manifest.total_bytes) == (manifest.format, manifest.interim, manifest.stored_bytes)
    assert [(1, {"totals": 6}, {"0": 4})] == [(step.batch, step.offsets, step.ends) for step in manifest.steps]
    restore_snapshot(repository, manifest, home / "restored", pin_life_s=600)
    with closing(TaskDatabase(home / "restored", ["totals"], RocksConfig())) as store:
        assert (1, manifest.stores) == (store.checkpoint().batch, store.checkpoint().stores)
        assert [b"2", b"5"] == [store.database.get("totals", key) for key in (b"coffee", b"tea")]


@pytest.mark.parametrize("first", [0, 3], ids=["whole", "from its summary on"])
def test_a_batch_log_gives_its_driver_origin_and_unfinished_batch(registry, first):
    plan = deployed_stages(registry.pipeline("cafe"))[0].stage.fingerprint
    log = BatchesLog(RecordedTopic(RECORDS["batch log"][first:]), "batches", tasks=1)
    found = log.driver_log()
    assert (12, "bar", {plan: 14}) == (found.epoch, found.origin["pipeline"], log.summary().plans)
    assert Done(1, caught_up_ms=1_000) == found.finished
    planned = found.planned
    assert (2, plan, (Range("orders", "id-orders", 0, 4, 9),)) == (planned.batch, planned.plan, planned.ranges)
    assert (TaskPoint(1, 6, "00000000000000ab", 900, 0, {"pending": 1}),) == planned.rollback.tasks
    assert 1 == planned.floor_without_backfills


def test_reread_header_1_keeps_its_bytes_and_supersedes_the_same_letters():
    name, value = RECORDS["reread"]
    record = Record(None, None, 0, 0, headers=[(name, value.encode())])
    found = read_rereads(SimpleNamespace(read=lambda *_, **__: [[record]]), "replays", start=0, end=None)
    assert {"totals": [Reread("totals", "id-letters", 3, {"orders": {"0": 4}})]} == found
    (reread,) = found["totals"]
    assert (name, value.encode()) == reread.header()
    assert [False, True] == [reread.supersedes("id-letters", 2, "orders", 0, offset) for offset in (3, 4)]
