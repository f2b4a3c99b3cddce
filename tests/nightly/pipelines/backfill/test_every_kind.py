"""Assets, schedules, warnings and commands cover every result that a backfill corrects in place.

The cases that `tests/unit/pipelines/backfill/test_every_kind.py` has no time for.
"""

import json
import time
from contextlib import closing
from unittest.mock import Mock

import confluent_kafka as ck
import dagster as dg
import pytest
from typer.testing import CliRunner

from ops.actions import backfill
from ops.actions.earliest import check_start
from ops.cli.main import app
from ops.dagster import backfill_partitions as sensor
from ops.dagster.backfill_schedules import OP, scheduled_backfill
from ops.dagster.definitions import build_definitions
from ops.machine.environment import settings_now
from pipelines.config.settings import Settings
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.data_starts import DataStarts, record_start
from pipelines.metastore.schedules import parse_schedule, with_schedule
from pipelines.metastore.validate import DESIRED
from pipelines.plan.backfills import NONE, RANGE
from pipelines.plan.periods import DAY_MS, HOUR_MS
from statestore.kafka.admin import Admin, Topic
from tests.support.mock_kafka import MockKafka
from tests.support.ops.dagster_world import instance, world
from tests.unit.pipelines.backfill.test_every_kind import QUERIES, script_of, sql_of, stages_of

__all__ = ["instance", "world"]

JANUARY_2013 = 15_706 * DAY_MS


def deploy(world, *names):
    queries = [{"plan": each.text, "batches_topic_id": "b", "changelog_topic_id": "c"} for each in stages_of(*names)]
    world.log.define("p", sql=sql_of(*names), queries=queries)


@pytest.fixture
def asked(monkeypatch):
    """Stands in for a driver that corrects only state, and fails for `joined` without consent. Lists the requests."""
    requests = []

    def answer(_registry, rows, request, *_):
        row = rows.get(request)
        requests.append((row.query, row.options))
        if row.query == "joined" and not row.options:
            rows.failed(request, "history is gone")
        else:
            counts = {"keys": 3, "state": 2, "unreplaced": 4}
            rows.slice_done(request, from_ms=row.from_ms, to_ms=row.to_ms, batch=7, counts=counts)
        return rows.get(request)

    monkeypatch.setattr(backfill, "_require_running", lambda *_: None)
    monkeypatch.setattr(backfill, "_wait", answer)
    return requests


def test_a_run_can_accept_todays_tables_and_reports_corrected_state(world, instance, asked):
    deploy(world, *QUERIES)
    definitions = build_definitions(settings_now())
    keys = {key.path[-1] for key in definitions.resolve_asset_graph().get_all_asset_keys() if "_by_" in key.path[-1]}
    assert {"plain_by_day", "plain_by_hour", "joined_by_day", "joined_by_hour", "dated_by_day"} == keys
    done = definitions.resolve_implicit_global_asset_job_def().execute_in_process(
        {"ops": {"compute_by_day": {"config": {"current_tables": True}}}},
        asset_selection=[dg.AssetKey(["p", "joined_by_day"])],
        instance=instance,
        partition_key="2013-01-02",
    )
    assert [("joined", {"current_tables": True})] == asked
    (event,), (check,) = done.get_asset_materialization_events(), done.get_asset_check_evaluations()
    assert (2, False) == (event.materialization.metadata["state"].value, check.passed)
    logged = " ".join(entry.user_message for entry in instance.all_logs(done.run_id))
    assert "state 2" in logged and "4 rows without replacement" in logged

    asked.clear()
    world.log.change(put(DESIRED, "p", with_schedule({}, parse_schedule("@daily", "1h", current_tables=True))))
    assert scheduled_backfill.execute_in_process(
        {"ops": {OP: {"config": {"pipeline": "p"}}}}, instance=instance
    ).success
    assert [(name, {"current_tables": True}) for name in ("plain", "joined", "dated")] == asked


def test_a_scripts_results_have_assets_and_the_sensor_reloads_when_its_driver_moves_their_start(
    world, instance, asked, monkeypatch
):
    body = {"sql": "", "sources": [], "queries": [], "deployed_at": 1.0, "script": script_of(lake=RANGE, log=NONE)}
    world.log.change(put(PIPELINE, "j", body), put(DESIRED, "j", {"state": "running"}))
    reloads, cursor = [], None
    monkeypatch.setattr(sensor, "Stack", lambda _home: Mock())
    monkeypatch.setattr(sensor, "reload_definitions", lambda *_, **__: reloads.append(first_ms) or True)
    for first_ms in (JANUARY_2013 + DAY_MS, JANUARY_2013 + 2 * DAY_MS, JANUARY_2013):
        record_start(world.registry.engine, "j", deployed_at=1.0, first_ms=first_ms, now=time.time())
        cursor = sensor.backfill_partitions(dg.build_sensor_context(instance=instance, cursor=cursor)).cursor
    assert [JANUARY_2013 + DAY_MS, JANUARY_2013] == reloads
    definitions, key = build_definitions(settings_now()), dg.AssetKey(["j", "lake_by_day"])
    graph = definitions.resolve_asset_graph()
    assert {"lake_by_day", "lake_by_hour"} == {each.path[-1] for each in graph.asset_keys_for_group("j_backfills")}
    assert "2013-01-01" == graph.get(key).partitions_def.get_first_partition_key()
    job = definitions.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process(asset_selection=[key], instance=instance, partition_key="2013-01-02").success
    assert [("lake", {})] == asked


def test_the_command_backfills_the_other_queries_if_one_is_rejected_and_names_those_it_skips(world, asked, monkeypatch):
    monkeypatch.setattr("ops.cli.work.settings_of_here", settings_now)
    monkeypatch.setattr("ops.cli.work.registry_of", lambda _settings: closing(world.registry))
    deploy(world, *QUERIES)
    command = ["backfill", "p", "--from", "2013-01-01", "--to", "2013-01-02"]
    done = CliRunner().invoke(app, command)
    assert (0, [("plain", {})]) == (done.exit_code, asked)
    reason = "by default this pipeline backfills only its single-stage aggregations of one stream"
    assert f"Skipped joined: {reason}; add --all" in done.output
    assert "deleted 4 rows without replacement" in done.stderr
    assert 2 == CliRunner().invoke(app, [*command, "--all", "--query", "plain"]).exit_code
    asked.clear()
    done = CliRunner().invoke(app, [*command, "--all"])
    assert (1, ["plain", "joined", "dated"]) == (done.exit_code, [query for query, _ in asked])
    assert all(text in done.output for text in ("history is gone", "Skipped totals: query is not grouped by time"))
    header, row = (line.split() for line in done.stdout.splitlines() if line.lstrip().startswith(("query", "dated")))
    assert {"query": "dated", "keys": "3", "state": "2"}.items() <= dict(zip(header, row, strict=True)).items()
    assert "is for PySpark scripts" in CliRunner().invoke(app, [*command, "--time-column", "t"]).output
    answer = json.loads(CliRunner().invoke(app, [*command, "--current-tables", "--json"]).stdout)
    assert ([2, 2, 2], ["totals", "copied"]) == ([each["state"] for each in answer["queries"]], list(answer["skipped"]))


@pytest.mark.parametrize(
    ("query", "topic", "key", "value"),
    [
        ("final", "timed", None, json.dumps({"c": "x", "t": JANUARY_2013})),
        ("plain", "p-plain", b"x" + JANUARY_2013.to_bytes(8, "big"), "{}"),
        ("sessions", "p-sessions", b"x" + b"".join((JANUARY_2013 + n).to_bytes(8, "big") for n in (HOUR_MS, 0)), "{}"),
        ("dated", "p-dated", str(JANUARY_2013 // DAY_MS), "{}"),
        ("days", "p-days", str(JANUARY_2013 // DAY_MS), "{}"),
    ],
)
def test_partitions_begin_at_old_data_that_was_produced_today(world, query, topic, key, value, monkeypatch):
    kafka = MockKafka()
    # The mock cluster has no controller, which this request needs. It creates topics with four partitions.
    monkeypatch.setattr(Admin, "describe", lambda _self, names: {name: Topic(name, "id", 4) for name in names})
    producer = ck.Producer({"bootstrap.servers": kafka.config.bootstrap_servers})
    for name in ("s", "timed", f"p-{query}"):
        producer.produce(name, "no record", "no key")
    # A joined table's rows are no results.
    producer.produce("b", "{}", "x", timestamp=2 * DAY_MS)
    producer.produce(topic, value, key)
    assert producer.flush(20) == 0
    deploy(world, query)
    world.add_batches("p", 1, query=query)
    row = world.registry.pipeline("p")
    check_start(row, Settings(bootstrap_servers=kafka.config.bootstrap_servers), world.registry)
    assert JANUARY_2013 == DataStarts(world.registry.engine).get("p", row.deployed_at).first_ms
