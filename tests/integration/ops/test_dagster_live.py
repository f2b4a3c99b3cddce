"""What the sensors report on job assets and tables, and what materializing a job asset does."""

import re
import threading
import time
from urllib.parse import parse_qs, urlsplit

import dagster as dg
import pytest
import yaml
from sqlalchemy import delete

from ops.dagster import job_assets, live
from ops.dagster.definitions import build_definitions
from ops.dagster.jobs import recover_pipeline
from ops.dagster.reported import latest
from ops.dagster.runs import PIPELINE_TAG
from ops.drivers import control
from ops.machine.environment import settings_now
from pipelines.metastore.registry import STOPPED, BatchRow
from pipelines.plan import query_to_json
from pipelines.sql import parse_pipeline
from statestore.kafka.admin import Admin
from tests.support.batches import batch_row
from tests.support.feed import Feed, create_topic
from tests.support.ops.dagster_world import SQL, instance, living_driver, report, shown_check, world

__all__ = ["instance", "living_driver", "world"]
JOB, TABLE, STORE = (dg.AssetKey(["sales", name]) for name in ("job", "cities", "cities_store"))


def tick(instance):
    return report(live.observe_pipelines, instance)


def values(instance, key):
    return latest(instance, [key])[key].values


def state(instance):
    """The state on the job asset's page after a tick, and the colour of its check in the graph."""
    tick(instance)
    check = shown_check(instance, JOB, "running")
    return values(instance, JOB).get("state"), "green" if check.passed else check.severity.value


def materialize(instance, keys, **options):
    job = build_definitions(settings_now()).resolve_implicit_global_asset_job_def()
    return job.execute_in_process(instance=instance, asset_selection=keys, **options)


def test_each_change_of_state_shows_with_the_next_tick(world, instance, living_driver):
    world.deploy("sales")
    assert state(instance) == (None, "WARN")
    world.driver_row("sales", living_driver, state="starting")
    assert state(instance) == ("starting", "WARN")
    world.driver_row("sales", living_driver)
    assert state(instance) == ("running", "green")
    assert tick(instance) == []
    world.dead_driver("sales", state="failed", error="disk *full*")
    assert state(instance) == ("failed", "ERROR")
    assert shown_check(instance, JOB, "running").description == r"Failing. Disk \*full\*"
    config = {"ops": {"recover": {"config": {"pipeline": "sales"}}}}
    instance.create_run_for_job(recover_pipeline, run_config=config, tags={PIPELINE_TAG: "sales"})
    assert state(instance) == ("failed", "ERROR"), "a restart does not end the failure"
    world.log.desire("sales", STOPPED)
    assert state(instance) == ("stopped", "ERROR")


def test_a_topic_that_hangs_or_is_missing_hides_only_the_lag_of_its_own_pipeline(
    world, instance, kafka, unique, monkeypatch
):
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", kafka)
    create_topic(kafka, unique)
    Feed(kafka, unique, seed=1).send(40)
    for name, topic in (("hangs", "silent"), ("missing", f"{unique}-gone"), ("sales", unique)):
        world.deploy(name, topic=topic)
        world.dead_driver(name)
    describe, over = Admin.describe, threading.Event()

    def describe_or_hang(admin, topics):
        if "silent" in topics:
            over.wait(60)
        return describe(admin, topics)

    monkeypatch.setattr(Admin, "describe", describe_or_hang)
    tick(instance)
    over.set()
    assert values(instance, JOB)["lag"] == 40
    assert "Kafka" not in values(instance, dg.AssetKey(["hangs", "job"]))["status"]
    assert "in time" in values(instance, dg.AssetKey(["hangs", "job"]))["lag is unknown"]
    assert "does not exist" in values(instance, dg.AssetKey(["missing", "job"]))["lag is unknown"]


def test_a_table_has_its_newest_batch_as_data_version_with_schema_and_row_count(world, instance):
    world.deploy("sales")
    world.add_batches("sales", 3)
    [table] = [event for event in tick(instance) if event.asset_key == TABLE]
    assert table.tags["dagster/data_version"] == "2"
    shown = values(instance, TABLE)
    assert shown["dagster/row_count"] == values(instance, STORE)["state keys"] == 12
    assert "row count is" not in shown
    assert [column.name for column in shown["dagster/column_schema"].columns] == ["CITY", "N", "MEAN"]
    assert tick(instance) == []


def test_batches_are_reported_at_a_bounded_rate_and_the_last_one_always(world, instance, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_OBSERVE_EVERY_S", "3600")
    world.deploy("sales")
    for batch in range(4):
        world.add_batches("sales", 1, first=batch)
        tick(instance)
    assert len(instance.fetch_materializations(TABLE, limit=9).records) == 1
    later = time.time() + 3601
    monkeypatch.setattr(time, "time", lambda: later)
    tick(instance)
    assert values(instance, TABLE)["batch"] == 3


def test_a_stream_counts_the_rows_written_and_says_when_batches_are_missing(world, instance):
    sql = SQL.format(topic="events", table="t").split(";")[0] + "; CREATE STREAM cities AS SELECT * FROM events;"
    plans = [{"plan": query_to_json(query)} for query in parse_pipeline(sql, pipeline="sales").queries]
    world.log.define("sales", sql=sql, queries=plans)
    counts = []
    for first in (0, 2, 5, 7):
        world.add_batches("sales", 2, first=first)
        tick(instance)
        counts.append((values(instance, TABLE)["dagster/row_count"], values(instance, TABLE).get("row count is")))
        with world.registry.engine.begin() as connection:
            connection.execute(delete(BatchRow))
    assert counts == [(20, None), (40, None), (60, "a lower bound"), (80, "a lower bound")]


def test_a_row_that_sums_up_several_batches_keeps_the_count_exact(world, instance):
    sql = SQL.format(topic="events", table="t").split(";")[0] + "; CREATE STREAM cities AS SELECT * FROM events;"
    plans = [{"plan": query_to_json(query)} for query in parse_pipeline(sql, pipeline="sales").queries]
    world.log.define("sales", sql=sql, queries=plans)
    world.registry.add_batch(batch_row("sales", "cities", 4, batches=5, changed_keys=50, finished_at=time.time()))
    tick(instance)
    shown = values(instance, TABLE)
    assert (shown["dagster/row_count"], shown.get("row count is"), shown["batches"]) == (50, None, 5)


@pytest.mark.parametrize(
    "condition",
    [
        dg.AutomationCondition.eager(),
        dg.AutomationCondition.any_deps_match(dg.AutomationCondition.data_version_changed()),
    ],
    ids=["eager", "data version changed"],
)
def test_a_downstream_condition_fires_once_for_new_batches(world, instance, condition):
    @dg.asset(deps=[TABLE], automation_condition=condition)
    def daily_report():
        pass

    world.deploy("sales")
    definitions = dg.Definitions.merge(build_definitions(settings_now()), dg.Definitions(assets=[daily_report]))
    cursor, requested, batch = None, [], 0
    for new_batches in (0, 2, 0, 1):
        world.add_batches("sales", new_batches, first=batch)
        batch += new_batches
        tick(instance)
        result = dg.evaluate_automation_conditions(definitions, instance, cursor=cursor)
        cursor = result.cursor
        requested.append(result.total_requested)
    assert requested == [0, 1, 0, 1]


def test_materialize_all_starts_what_is_stopped_and_leaves_running_drivers_alone(
    world, instance, living_driver, monkeypatch
):
    world.deploy("sales")
    world.deploy("stock")
    world.driver_row("stock", living_driver)
    launch, started = control.launch, []

    def launched(settings, registry, name, **options):
        if registry.driver(name) is None:
            started.append(name)
            world.driver_row(name, living_driver)
        return launch(settings, registry, name, **options)

    monkeypatch.setattr(control, "launch", launched)
    monkeypatch.setattr(job_assets, "set_desired_state", lambda name, desired, *_: world.log.desire(name, desired))
    monkeypatch.setattr("ops.actions.snapshots.take_all", lambda *_: [])
    everything = build_definitions(settings_now()).resolve_asset_graph().materializable_asset_keys
    assert materialize(instance, list(everything)).success
    assert started == ["sales"]
    assert living_driver.is_running()
    assert values(instance, JOB)["state"] == "running"
    assert state(instance) == ("running", "green")


def test_a_pipeline_that_cannot_start_fails_the_run_after_the_others_started(world, instance, living_driver):
    world.deploy("no_kafka")
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    result = materialize(instance, [dg.AssetKey(["no_kafka", "job"]), JOB], raise_on_error=False)
    assert not result.success
    assert [event.asset_key for event in result.get_asset_materialization_events()] == [JOB]


@pytest.mark.parametrize("name", ["sales", "007", "null"])
def test_each_link_of_a_job_asset_holds_a_complete_configuration(world, name, tmp_path):
    world.deploy(name)
    (tmp_path / "pipelines.toml").write_text(f"[{name}]")
    definitions = build_definitions(settings_now(project_dir=tmp_path))
    [spec] = [spec for spec in definitions.resolve_all_asset_specs() if spec.key == dg.AssetKey([name, "job"])]
    jobs = {}
    links = " ".join(entry.value for entry in spec.metadata.values() if isinstance(entry, dg.MarkdownMetadataValue))
    for label, link in re.findall(r"\[(\w+)\]\((.*?)\)", links):
        url = urlsplit(link)
        jobs[label] = url.path.split("/")[2]
        config = yaml.safe_load(parse_qs(url.query)["config"][0])
        [op] = dg.validate_run_config(definitions.resolve_job_def(jobs[label]), config)["ops"].values()
        assert op["config"].get("pipelines", [op["config"].get("pipeline")]) == [name]
    assert jobs == {
        "Stop": "stop_pipeline",
        "Recover": "recover_pipeline",
        "Snapshot": "snapshot_pipelines",
        "Verify": "verify_pipeline",
        "Rescale": "rescale_pipeline",
        "Replace": "replace_pipeline",
        "Preview": "replace_pipeline",
        "Rewind": "rewind_pipeline",
    }
