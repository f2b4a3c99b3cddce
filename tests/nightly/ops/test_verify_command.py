"""`verify` on a pipeline with a stateless query and a table of one key and four tasks."""

import json
import shutil
import uuid

import pytest
import structlog

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from statestore.config import KafkaConfig, RocksConfig
from statestore.kafka.admin import Admin
from statestore.local.checkpoint import TaskDatabase
from tests.integration.ops.test_cli_broker import SQL, Cli, send
from tests.nightly.ops.test_snapshot_commands import Ran

COPY = "CREATE STREAM copied AS SELECT a, n FROM s EMIT CHANGES;"


@pytest.fixture(scope="module")
def finished(kafka, tmp_path_factory):
    home, name = tmp_path_factory.mktemp("home"), f"t{uuid.uuid4().hex[:8]}"
    Admin(KafkaConfig(kafka)).create(name, partitions=1, settings={})
    send(KafkaConfig(kafka), name, [("only", 1)])
    (home / "a.sql").write_text(SQL.format(topic=name, table="t") + COPY)
    ran = Ran(Cli(home, kafka), name, Settings(home=home, bootstrap_servers=kafka))
    ran.json("deploy", str(home / "a.sql"), "--pipeline", name)
    ran.told["before"] = ran("verify", name)
    ran.cli.json("run", name, "--until-end")
    yield ran
    ran.registry.close()
    structlog.reset_defaults()


@pytest.fixture
def ran(finished, tmp_path):
    """The pipeline, whose local stores a test may damage."""
    shutil.copytree(finished.settings.states, tmp_path / "saved")
    yield finished
    shutil.rmtree(finished.settings.states, ignore_errors=True)
    shutil.copytree(tmp_path / "saved", finished.settings.states)


def tasks(ran):
    """The table's task that has the key, and one that has never committed."""
    keys = {task["task"]: task["keys"] for task in ran.json("verify", ran.name)["tasks"]}
    table = next(one for one in deployed_stages(ran.registry.pipeline(ran.name)) if one.query.name == "t")
    idle, *_, busy = sorted(table.task_specs(ran.settings.states), key=lambda spec: keys[spec.name])
    return busy, idle


def failure(ran):
    done = ran("verify", ran.name, "--json")
    assert 1 == done.exit_code, done.output
    report = json.loads(done.stdout)
    assert report["equal"] is False
    return report


@pytest.mark.parametrize("words", [(), ("--changelog",), ("--snapshot",), ("--sample", "99.99")], ids=" ".join)
def test_tasks_that_never_committed_are_healthy(ran, words):
    report = ran.json("verify", ran.name, *words)
    assert (True, []) == (report["equal"], report["skipped"])
    found = sorted((task["batch"], task["keys"]) for task in report["tasks"] if task["task"].startswith("t-"))
    assert [(-1, 0), (-1, 0), (-1, 0), (0, 1)] == found


def test_a_key_in_a_task_that_never_committed_is_a_difference(ran):
    _, idle = tasks(ran)
    database = TaskDatabase(idle.folder, [idle.store.name], RocksConfig())
    database.database.write({idle.store.name: [(b"stray", b"1")]})
    database.close()
    found = [mismatch for task in failure(ran)["tasks"] for mismatch in task["mismatches"]]
    assert [{"key": b"stray".hex(), "kind": "unexpected"}] == found


def test_a_pipeline_that_never_ran_does_not_pass(ran):
    assert 1 == ran.told["before"].exit_code
    assert "Nothing was verified: no store of the engine has a committed batch." in ran.told["before"].stdout


def test_without_any_local_store_nothing_passes(ran):
    busy, _ = tasks(ran)
    shutil.rmtree(ran.settings.states)
    report = failure(ran)
    assert [] == report["tasks"]
    assert busy.name in [one["task"] for one in report["skipped"]]
    assert "Nothing was verified" in ran("verify", ran.name).stdout


def test_a_missing_store_fails_unless_stores_are_on_other_machines(ran, monkeypatch):
    busy, _ = tasks(ran)
    shutil.rmtree(busy.folder)
    assert [busy.name] == [one["task"] for one in failure(ran)["skipped"]]
    monkeypatch.setenv("ROLLFORWARD_STORE_SERVER_ADDRESSES", '["tls://127.0.0.1:1"]')
    assert [busy.name] == [one["task"] for one in ran.json("verify", ran.name)["skipped"]]


def test_an_incomplete_store_fails_and_the_others_are_still_compared(ran):
    busy, _ = tasks(ran)
    shutil.rmtree(busy.folder)
    TaskDatabase(busy.folder, [busy.store.name], RocksConfig()).close()
    report = failure(ran)
    assert [(busy.name, "the local store is incomplete")] == [(s["task"], s["reason"]) for s in report["skipped"]]
    assert 3 == sum(task["task"].startswith("t-") for task in report["tasks"])
