"""`rollforward rescale` and its Dagster job, and what other commands make of a rescaled pipeline.

The cases that `tests/integration/ops/test_rescale_command.py` has no time for.
"""

import json
import os
from contextlib import closing
from dataclasses import replace

import dagster as dg
import pytest

from ops.actions.snapshots import collect_all
from ops.dagster import jobs
from ops.dagster.definitions import build_definitions
from ops.dagster.rescaling import rescale_pipeline
from ops.observability.health import table_findings
from pipelines.admin.generation import NextGeneration
from pipelines.config import names
from pipelines.engine.rescaling import rescaled_sql
from pipelines.metastore.embedded import deploy
from pipelines.metastore.recomputes import Recomputes
from pipelines.reads.store_reader import StoreReader
from statestore.errors import RollforwardError
from statestore.store import Isolation
from tests.integration.ops.test_dagster_jobs import failure, logged, run
from tests.integration.ops.test_rescale_command import single
from tests.support.ops.dagster_world import instance
from tests.support.ops.rescaled import Counting
from tests.support.waiting import await_

__all__ = ["instance", "single"]


@pytest.fixture
def pipeline(settings, unique, monkeypatch):
    with closing(Counting(settings, unique, monkeypatch, "CREATE STREAM copied AS SELECT * FROM events;")) as made:
        yield made


def test_the_command_and_the_job_rescale_a_sql_pipeline(pipeline, instance):
    name = pipeline.name
    pipeline.run_round()
    before = pipeline.registry.pipeline(name)
    estimated = pipeline.rescale(3, "--dry-run")
    assert [("cities", 4, 3, 30)] == [tuple(each.values())[:4] for each in estimated["queries"]]
    assert estimated["estimated_pause_s"] > 0 and before == pipeline.registry.pipeline(name)

    told = pipeline.text("rescale", name, "--tasks", 3)
    assert "Query copied is stateless" in told and f"Rescaled {name}. Start it with" in told

    result = run(rescale_pipeline, "rescale", instance, pipeline=name, tasks=2)
    assert result.success and "verifying task 2 of 2" in logged(instance, result)
    (moved,) = result.output_for_node("rescale")["queries"]
    assert ("cities", 3, 2, 30) == tuple(moved.values())[:4]
    specs = {spec.key: spec.metadata for spec in build_definitions(pipeline.settings).resolve_all_asset_specs()}
    store, now = specs[dg.AssetKey([name, "cities_store"])], pipeline.deployed
    assert (2, now.changelog_topic, now.batches_topic) == (
        store["tasks"],
        store["changelog topic"],
        store["batches topic"],
    )
    assert "invalid number" in failure(run(rescale_pipeline, "rescale", instance, pipeline=name, tasks=0)).description

    pipeline.run_round()
    assert pipeline.sent == pipeline.counts()


def test_other_commands_know_the_new_topics_and_reject_earlier_batches(single):
    name, settings, registry = single.name, single.settings, single.registry
    single.produce(b"not json")
    single.run_round()
    single.run_round()
    (settings.home / "backups").mkdir()
    old = single.deployed
    batch = single.rescale(7)["queries"][0]["batch"]
    assert [] == single.rescale(7)["queries"]
    assert list((settings.home / "backups").iterdir())

    # A reader with the old definition fails, instead of finding no such key.
    with pytest.raises(RollforwardError):
        list(StoreReader(old, settings, registry).get(b"c1", Isolation.READ_COMMITTED))
    assert [2] == [
        row.value["N"] for row in StoreReader(single.deployed, settings, registry).get(b"c1", Isolation.READ_COMMITTED)
    ]

    assert [] == single.command("drift")["drift"]
    assert not deploy(single.sql, name, settings, registry)[1]
    single.command("verify", name)
    for words in (("query", "cities", "--all"), ("clone", name, "--as", f"{name}_c"), ("recover", name, "--yes")):
        flag = "--to-batch" if words[0] == "recover" else "--at-batch"
        error = single.command(*words, flag, batch - 1, code=1)["error"]
        assert "before its last rescale" in json.dumps(error), words
    assert 30 == len(single.text("query", "cities", "--all", "--at-batch", batch, "--json").splitlines())
    single.command("clone", name, "--as", f"{name}_c", "--at-batch", batch, "--stopped")

    corrections = settings.home / "fixed.jsonl"
    (letter,) = map(json.loads, single.text("dead-letters", name, "--export", "-").splitlines())
    corrections.write_text(json.dumps({**letter, "value": '{"city": "c1"}'}))
    single.command("dead-letters", name, "--replay", corrections)
    single.sent["c1"] += 1
    single.run_round()
    assert single.sent == single.counts()


def test_snapshots_from_before_a_rescale_are_collected_once_old_enough(single):
    name, folder = single.name, single.settings.home / "snapshots" / single.name / "cities"

    def take_snapshots():
        single.send()
        single.command("start", name)
        await_("the counts", lambda: single.sent == single.counts())
        single.command("stop", name)

    take_snapshots()
    (old,) = folder.iterdir()
    single.rescale(2)
    assert [] == single.command("snapshots", "list", name)["snapshots"]
    findings = table_findings(single.settings, single.registry, name, single.deployed.stage.query)
    assert [] == [each for each in findings if not each.passed]
    take_snapshots()

    def files():
        return {path for path in folder.rglob("*") if path.is_file()}

    before = files()
    assert 6 == len(single.command("snapshots", "gc", name)["tasks"]) and before == files()
    # Two days later, with the snapshot of an earlier pipeline of this name.
    dropped = folder / "id_earlier" / "0" / "files" / ("0" * 64)
    dropped.parent.mkdir(parents=True)
    dropped.touch()
    os.utime(dropped, (1, 1))
    row, age_s = single.registry.pipeline(name), 2 * 86_400
    for path in before:
        if path.parent.name == "manifests":
            manifest = json.loads(path.read_bytes())
            path.write_text(json.dumps({**manifest, "taken_at_ms": manifest["taken_at_ms"] - 1000 * age_s}))
        os.utime(path, (path.stat().st_mtime - age_s,) * 2)
    collect_all(replace(row, deployed_at=row.deployed_at - age_s), single.settings, print, dry_run=False)
    assert {dropped, *(path for path in before if old not in path.parents)} == files()


def test_a_running_pipeline_is_restarted_and_a_scheduled_start_waits(single, instance, monkeypatch):
    name, settings, registry = single.name, single.settings, single.registry
    row = registry.pipeline(name)
    with closing(NextGeneration(row, settings, registry)) as attempt:
        attempt.begin([each.stage for each in rescaled_sql([single.deployed.stage], name, 5)])
    assert 5 == single.command("status")["pipelines"][0]["pending_change"]["tasks"]
    single.send()
    try:
        # The rescale is repeated while the schedule's run waits.
        monkeypatch.setattr(jobs, "refresh", lambda _settings: single.rescale(5))
        result = run(jobs.launch_pipeline, "launch", instance, pipeline=name, rescale_wait_s=60.0)
        assert result.success and "Waiting up to 60 s" in logged(instance, result)
        assert 5 == single.deployed.stage.tasks
        await_("the counts", lambda: single.sent == single.counts())

        stale = StoreReader(single.deployed, settings, registry)
        requests = Recomputes(registry.engine)
        request = requests.ask(name, "other", from_ms=0, to_ms=1, dry_run=True)
        assert "backfill" in single.text("rescale", name, "--tasks", 2, "--json", code=1)
        requests.withdraw(request)
        done = single.rescale(2)
        assert done["paused_s"] > 0 and done["pid"] == registry.driver(name).pid
        with pytest.raises(RollforwardError, match="before and after a rescale"):
            list(stale.scan_task(0, Isolation.READ_COMMITTED))
        single.send()
        await_("the counts", lambda: single.sent == single.counts())
        assert not names.task_folder(settings.states, name, "cities", 2).exists()
    finally:
        single.command("stop", name)
