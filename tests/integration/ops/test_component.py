"""The client's Dagster component against a real API server. `tests/nightly/ops/test_component.py` has a real `dg` project."""

import json
import os
import socket
import time
import uuid
from datetime import UTC, datetime
from types import SimpleNamespace

import confluent_kafka as ck
import dagster as dg
import pytest
from dagster._core.storage.runs.schema import RunsTable

from ops.dagster.check_sensor import CHECKS
from ops.dagster.definitions import build_definitions
from ops.drivers import control
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import Registry
from tests import ROOT
from tests.support.feed import create_topic
from tests.support.ops.component_project import Project, failure
from tests.support.ops.dagster_world import instance, shown_check
from tests.support.pipeline import settings_for
from tests.support.served import TOKEN, Server

__all__ = ["instance"]
SQL = """
CREATE STREAM sales (shop STRING, amount INT) WITH (kafka_topic = '{topic}', value_format = 'json');
CREATE TABLE daily AS SELECT shop, SUM(amount) AS total FROM sales WINDOW TUMBLING (SIZE 1 DAY) GROUP BY shop;
"""
FIRST_DAY_MS = 1_772_323_200_000  # 2026-03-01
TRANSLATION = """
  translation:
    key: "{{ 'ingest/tills' if asset.kind == 'topic' else 'live/' ~ asset.name }}"
    group_name: "{{ asset.kind }}"
    owners: ["team:data"]
"""
OWN_ASSETS = """
import dagster as dg
import pyarrow as pa

@dg.asset(key=["ingest", "tills"])
def tills(): ...

@dg.asset(ins={"daily": dg.AssetIn(["live", "daily"])}, automation_condition=dg.AutomationCondition.eager())
def revenue(daily: pa.Table):
    return dg.MaterializeResult(metadata={"total": sum(daily["TOTAL"].to_pylist())})
"""


@pytest.fixture(scope="module")
def service(kafka, tmp_path_factory):
    """An API server with one pipeline, `name`, which has unread input. Its name is too long for an asset's tag."""
    folder, name = tmp_path_factory.mktemp("service"), f"p{uuid.uuid4().hex}".ljust(96, "p")
    settings = settings_for(folder / "home", kafka, observe_every_s=0, service=name.ljust(100, "s"))
    create_topic(kafka, name)
    producer = ck.Producer({"bootstrap.servers": kafka})
    for value in (json.dumps({"shop": "a", "amount": 3}), json.dumps({"shop": "b", "amount": 4}), "no JSON"):
        producer.produce(name, value, timestamp=FIRST_DAY_MS + 5)
    assert 0 == producer.flush(60)
    registry = Registry(settings.metastore)
    deploy(SQL.format(topic=name), name, settings, registry)
    server = Server(settings, folder)
    yield SimpleNamespace(name=name, settings=settings, registry=registry, server=server, url=server.url)
    server.close()
    control.end_drivers_of(settings.home, timeout_s=0)


@pytest.fixture
def project(service, instance, tmp_path, monkeypatch):
    """Makes a project whose component talks to the service."""
    monkeypatch.syspath_prepend(ROOT / "client")
    monkeypatch.setenv("ROLLFORWARD_API_TOKEN", TOKEN)
    return lambda url=service.url, **options: Project(tmp_path / uuid.uuid4().hex, url, instance, **options)


@pytest.fixture
def nobody():
    """The address of a port that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


def test_the_component_has_the_definitions_of_the_code_location(service, project):
    theirs, ours = project(), build_definitions(service.settings)
    repository = ours.get_repository_def()

    def summary(spec):
        deps, schema = {dep.asset_key for dep in spec.deps}, spec.metadata.get("dagster/column_schema")
        return deps, getattr(schema, "schema", schema), spec.group_name, spec.kinds, spec.partitions_def

    expected = {spec.key.to_user_string(): summary(spec) for spec in ours.resolve_all_asset_specs()}
    assert expected == {key: summary(spec) for key, spec in theirs.specs.items()}
    assert "2026-03-01" == theirs.specs[f"{service.name}/daily_by_day"].partitions_def.get_first_partition_key()
    assert repository.asset_graph.asset_check_keys == theirs.repository.asset_graph.asset_check_keys
    schedules = {f"rollforward_{each.name}" for each in repository.schedule_defs}
    assert schedules == {each.name for each in theirs.repository.schedule_defs}
    assert TOKEN not in str(theirs.definitions.resources) + str(theirs.specs)


def test_a_translation_changes_keys_dependencies_and_links(service, project):
    own = project(attributes=TRANSLATION, code=OWN_ASSETS)
    daily = own.specs["live/daily"]
    assert {"ingest/tills", "live/job"} == {dep.asset_key.to_user_string() for dep in daily.deps}
    assert ("result", ["team:data"]) == (daily.group_name, daily.owners)
    assert own.repository.asset_graph.get(dg.AssetKey(["ingest", "tills"])).is_materializable
    assert "(/guess/rollforward_stop_pipeline/" in own.specs["live/job"].metadata["stop"].value
    own.tick()
    assert "(/assets/live/job" in own.shown("live/all-pipelines")[service.name]

    prefixed = project(attributes="  define_topics: true\n  translation: {key_prefix: kafka}\n")
    assert {"kafka"} == prefixed.specs[f"kafka/{service.name}"].kinds
    with pytest.raises(Exception, match="Error while building") as raised:
        project(attributes="  translation: {key: one}\n")
    assert "several assets the same key" in str(raised.value.__cause__)


def test_a_subclass_overrides_the_specs(service, project):
    code = (
        "from rollforward.dagster import RollforwardComponent\n"
        "class Own(RollforwardComponent):\n"
        "    def get_asset_spec(self, asset):\n"
        "        return super().get_asset_spec(asset).merge_attributes(metadata={'in': asset.topic})\n"
    )
    own = project(code=code, component="{module}.defs.own.Own")
    assert f"{service.name}-daily" == own.specs[f"{service.name}/daily"].metadata["in"]


def test_it_loads_while_the_service_is_down_and_shows_nothing_as_healthy(service, project, nobody, monkeypatch):
    monkeypatch.setenv("DAGSTER_IS_DEV_CLI", "1")
    assert "no answer from" in project(nobody).specs["rollforward_unavailable"].metadata["error"]
    web_page = project(f"{service.url}/docs?")
    assert "not the address of Rollforward's API" in web_page.specs["rollforward_unavailable"].metadata["error"]
    own, job = project(), f"{service.name}/job"
    shown = set(own.specs)
    own.tick()
    own.load(nobody)
    assert shown == set(own.specs)

    assert "no answer from" in own.tick().skip_message
    assert "State unknown" in own.shown("all-pipelines")["status"]
    check = own.check(job, "running")
    assert (False, dg.AssetCheckSeverity.ERROR) == (check.passed, check.severity)
    assert check.description.startswith("State unknown. Cause: no answer from")
    assert "no answer from" in own.tick("reconcile").skip_message
    assert [] == own.tick().asset_events
    assert "is `rollforward serve` running?" in failure(own.materialize(job))

    own.load(service.url)
    own.tick()
    assert "State unknown." not in own.check(job, "running").description
    assert service.name in own.shown("all-pipelines")


def test_the_sensors_are_on_and_make_no_call_that_dagster_plus_rejects(service, project, monkeypatch):
    own = project()
    monkeypatch.setattr(type(own.instance.event_log_storage), "get_latest_asset_check_execution_by_key", None)
    monkeypatch.setattr("rollforward.dagster.instance.has_sql_storage", lambda _: False)
    sensors = {each.name.removeprefix("rollforward_"): each.default_status for each in own.definitions.sensors}
    assert {"reconcile", "alerts", "observe_pipelines"} <= set(sensors)
    assert {dg.DefaultSensorStatus.RUNNING} == set(sensors.values())
    assert all(own.tick(name).skip_message for name in sensors)
    assert not own.check(f"{service.name}/job", "running").passed


def test_a_run_in_progress_holds_back_the_sensor_unless_its_worker_is_gone(service, project):
    own = project()
    job = own.repository.get_job("rollforward_stop_pipeline")
    run = own.instance.create_run_for_job(
        job,
        run_config={"ops": {"stop": {"config": {"pipeline": service.name}}}},
        status=dg.DagsterRunStatus.STARTED,
        tags={**job.tags, "rollforward/pipeline": service.name},
    )
    assert "has a run in progress" in own.tick("reconcile").skip_message
    own.instance.add_run_tags(run.run_id, {"rollforward/worker": f"{socket.gethostname()}/{os.getpid()}/1.00"})
    assert "has a run in progress" not in own.tick("reconcile").skip_message


def test_a_sensor_evaluates_the_checks_without_runs(service, project, nobody, monkeypatch):
    monkeypatch.setenv("DAGSTER_IS_DEV_CLI", "1")
    own = project(attributes=TRANSLATION)
    # It makes one query per check.
    monkeypatch.setattr(type(own.instance.event_log_storage), "get_asset_check_summary_records", None)

    def next_round():
        own.cursors.clear()
        return {event.check_name: event.passed for event in own.tick("evaluate_checks").asset_events}

    # The pipeline is stopped, and has unread input.
    usual = dict.fromkeys(CHECKS, True) | {"fresh": False}
    assert usual == next_round()
    assert 3 == shown_check(own.instance, dg.AssetKey(["live", "daily"]), "lag").metadata["figure"].value
    assert ({}, []) == (next_round(), own.instance.get_runs())
    own.load(nobody)
    passing = [name for name, passed in usual.items() if passed]
    assert [dict.fromkeys(passing, False), {}] == [next_round(), next_round()]
    own.load(service.url)
    assert dict.fromkeys(passing, True) == next_round()


def test_it_prunes_its_own_routine_history_and_nothing_else(service, project, monkeypatch):
    own, job = project(attributes=TRANSLATION, code=OWN_ASSETS), dg.AssetKey(["live", "job"])
    instance, tills = own.instance, dg.AssetKey(["ingest", "tills"])
    ours = own.tick().asset_events
    theirs = [dg.AssetMaterialization(key, "theirs") for key in (tills, dg.AssetKey(["live", "all-pipelines"]))]
    theirs += [dg.AssetCheckEvaluation(*check, True, description="theirs") for check in ((job, "x"), (tills, "lag"))]
    long_ago = time.time() - 100 * 86_400
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: long_ago)
        for event in [*theirs, *ours] * 2:
            instance.report_runless_asset_event(event)

    def add_run(name, tags, status=dg.DagsterRunStatus.SUCCESS):
        return instance.add_run(dg.DagsterRun(name, tags=tags, status=status)).run_id

    scheduled = {"rollforward/scheduled": "check_health"}
    add_run("rollforward_check_health", scheduled)
    kept = {add_run("other_check_health", scheduled), add_run("rollforward_check_health", {})}
    kept.add(add_run("rollforward_check_health", scheduled, dg.DagsterRunStatus.STARTED))
    with instance.run_storage.connect() as connection:
        connection.execute(RunsTable.update().values(create_timestamp=datetime.fromtimestamp(long_ago, UTC)))
    kept.add(add_run("rollforward_check_health", scheduled))

    schedule = own.repository.get_schedule_def("rollforward_delete_old_runs_by_the_clock")
    (request,) = schedule.evaluate_tick(dg.build_schedule_context(instance, repository_def=own.repository)).run_requests
    assert "delete_old_runs" == request.tags["rollforward/scheduled"]
    result = own.run("delete_old_runs")
    assert f"Deleted 1 runs and {len(ours)} asset events" in own.log(result), failure(result)
    assert {*kept, result.run_id} == set(instance.get_run_ids())
    copies = [entry for entry in instance.all_logs("") if entry.timestamp == long_ago]
    assert ["theirs"] * 8 == [(e.asset_materialization or e.asset_check_evaluation).description for e in copies]
