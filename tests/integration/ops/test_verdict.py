"""The verdict on a pipeline in each situation, and how Dagster shows it."""

import json
import socket
import time
from dataclasses import replace

import confluent_kafka as ck
import dagster as dg
import pytest
from markdown_it import MarkdownIt
from sqlalchemy import update
from typer.testing import CliRunner

from infra import ports
from ops.cli.main import app
from ops.dagster import live, overview
from ops.dagster.definitions import build_definitions
from ops.dagster.deployed import deployed
from ops.dagster.reported import latest
from ops.dagster.status import job_metadata, running_check
from ops.drivers.restarts import STEADY_S, Restarts
from ops.machine.environment import settings_now
from ops.observability import lag, recent_letters
from ops.observability.verdict import verdicts
from ops.status_page.causes import public_cause
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.pipeline_body import empty_body
from pipelines.metastore.registry import STOPPED, DriverRow
from pipelines.metastore.standing_warnings import SHARED_NAME, StandingWarning, StandingWarnings
from pipelines.scripts.deployment.definition import QueryRecord, Script
from statestore.errors import Fault
from statestore.kafka.faults import MESSAGES, kafka_error
from tests.support.batches import batch_row
from tests.support.feed import Feed, create_topic
from tests.support.ops.dagster_world import instance, living_driver, report, shown_check, world

__all__ = ["instance", "living_driver", "world"]
RETRYING = "query q is retrying: user code failed error=`KeyError: `a`\n(job.py:7)` because=`no witness`; hint: repair"


def judged(world, name="sales"):
    verdict = verdicts(settings_now(), world.registry)[name]
    return verdict.health, verdict.headline, verdict.cause


def page(instance, key=overview.KEY):
    """The metadata of an asset's latest materialization, after a tick."""
    report(live.observe_pipelines, instance)
    return latest(instance, [key])[key].values


@pytest.mark.parametrize(
    ("trouble", "error", "headline", "cause"),
    [
        ("", "", "Running", "The driver has pid "),
        ("retrying", RETRYING, "Failing", "Query q is retrying: user code failed: KeyError: `a` (job.py:7) because="),
        ("retrying", "a trigger was split", "Failing", "A trigger was split"),
        ("waiting", "any words", "Waiting for input", "Any words"),
        ("no-points", "any words", "Running, without new restore points", "Any words"),
        ("untrimmed", "any words", "Running, cannot trim a topic", "Any words"),
        ("split", "any words", "Running, with split triggers", "Any words"),
        ("failed-write", "any words", "Running, a write fails", "Any words"),
        ("throttled", "any words", "Running, throttled", "Any words"),
        (None, "any words", "Failing", "Any words"),
    ],
)
def test_a_running_driver_is_judged_by_what_blocks_it(world, living_driver, trouble, error, headline, cause):
    world.deploy("sales")
    world.driver_row("sales", living_driver, error=error, progress={"trouble": trouble} if trouble else None)
    found = judged(world)
    assert (headline, cause) == (found[1], found[2][: len(cause)])


def test_a_driver_that_keeps_failing_is_failing_between_its_failures_too(world, living_driver):
    world.deploy("sales")
    restarts = Restarts(world.registry.engine)

    def restart(cause):
        number = world.claim_restart("sales", cause)
        world.next_driver("sales", living_driver, state="starting")
        return number

    world.dead_driver("sales")
    first = restart("driver 7 died")
    assert ("failing", "Failing", "Driver 7 died (restart 1 is in progress)") == judged(world)
    restarts.end(first)
    world.dead_driver("sales", state="failed", error="the script failed error=`NameError: x`")
    assert ("failing", "Failing", "The script failed: NameError: x") == judged(world)
    second = restart("driver 8 failed: the script failed error=`NameError: x`")
    assert ("failing", "Failing", "The script failed: NameError: x (restart 2 is in progress)") == judged(world)
    restarts.end(second)
    world.next_driver("sales", living_driver)
    assert ("failing", "Failing", "The script failed: NameError: x (no batch has finished since)") == judged(world)


@pytest.mark.parametrize("fault", [Fault.AUTHORIZATION, Fault.UNREACHABLE])
def test_the_first_restart_keeps_naming_a_fault_of_kafka(world, living_driver, fault):
    world.deploy("sales")
    error = str(kafka_error(fault, "commit_transaction"))
    world.dead_driver("sales", state="failed", error=error)
    world.claim_restart("sales", f"driver 7 failed: {error}")
    world.next_driver("sales", living_driver, state="recovering")
    health, _, cause = judged(world)
    assert "failing" == health
    assert cause.lower().startswith(MESSAGES[fault].lower()) and cause.endswith("(restart 1 is in progress)")


def test_a_restart_whose_end_was_never_recorded_does_not_count_against_a_steady_driver(world, living_driver):
    world.deploy("sales", desired="running")
    for _ in range(2):
        world.claim_restart("sales", "driver 7 died")
    world.driver_row("sales", living_driver, state="recovering")
    with world.registry.engine.begin() as connection:
        connection.execute(update(DriverRow).values(heartbeat_at=DriverRow.started_at + STEADY_S + 1))
    assert ("warning", "Recovering", "The driver is restoring its stores.") == judged(world)


def test_with_kafka_down_every_page_says_so_first(world, instance, living_driver, monkeypatch):
    for name, state in (("sales", "running"), ("stock", "recovering")):
        world.deploy(name)
        world.driver_row(name, living_driver, state=state)
    world.deploy("idle")
    monkeypatch.setattr(lag, "MEASURE_S_MAX", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", f"127.0.0.1:{silent.getsockname()[1]}")
        rows = page(instance)
    assert "**2 failing, 1 stopped**" == rows["in all"]
    assert all("lag unknown" in rows[name] and "Kafka does not answer." in rows[name] for name in list(rows)[1:])
    for job in (dg.AssetKey([name, "job"]) for name in ("sales", "stock")):
        first, *_ = latest(instance, [job])[job].values.values()
        assert first.startswith("🔴 **Failing.** Kafka does not answer.")
        assert (False, "ERROR") == ((check := shown_check(instance, job, "running")).passed, check.severity.value)


def test_status_shows_the_verdict_and_that_the_local_broker_is_down(world, living_driver):
    world.deploy("sales")
    world.driver_row("sales", living_driver, error=RETRYING)
    shown = CliRunner().invoke(app, ["status"]).stdout
    assert "failing" in shown and "KeyError" in shown
    ports.keep(world.home / "kafka", {"clients": 1})
    [pipeline] = json.loads(CliRunner().invoke(app, ["status", "--json"]).stdout)["pipelines"]
    assert ("running", "failing", None) == (pipeline["state"], pipeline["verdict"]["health"], pipeline["lag_seconds"])
    assert pipeline["verdict"]["cause"].startswith("Kafka does not answer.")


def test_status_shows_a_difference_from_spark_whatever_the_verdict(world, living_driver):
    def times_shown():
        return " ".join(CliRunner().invoke(app, ["status"]).stdout.split()).count("--start-fresh days")

    query = QueryRecord("days", "rollforward", "", "stores", "console", "", "", differences=("watermark-type",))
    script = Script("job.py", "code", queries=(query,)).to_json()
    world.log.define("sales")
    world.log.change(put(PIPELINE, "sales", {**empty_body(), "script": script}))
    assert 1 == times_shown()
    world.driver_row("sales", living_driver)
    health, headline, cause = judged(world)
    assert ("warning", "Running, differs from Spark", 1) == (health, headline, times_shown())
    assert "days can give other results than on Spark, because its watermark is on a window" in cause
    [pipeline] = json.loads(CliRunner().invoke(app, ["status", "--json"]).stdout)["pipelines"]
    assert pipeline["queries"][0]["difference"] in cause


def test_the_job_asset_shows_the_watermark_and_late_records_of_each_query(world):
    world.deploy("sales")
    queries = (lag.QueryLag(query="hours", watermark_ms=86_400_000, late_records=3), lag.QueryLag(query="plain"))
    verdict = replace(verdicts(settings_now(), world.registry)["sales"], lag=lag.PipelineLag(queries=queries))
    shown = job_metadata(deployed(world.registry.pipeline("sales")), verdict)
    assert "watermark 1970-01-02 00:00:00 UTC, 3 late records" == shown["query hours"]
    assert "query plain" not in shown


def test_the_overview_lists_the_most_urgent_first_and_keeps_errors_as_text(world, instance, living_driver):
    assert page(instance)["in all"].startswith("No pipeline is deployed.")
    for name in ("a", "b", "c", "d"):
        world.deploy(name)
    world.driver_row("a", living_driver)
    world.dead_driver("b", state="stopped")
    world.log.desire("b", STOPPED)
    world.driver_row("c", living_driver, error="![image](x) <b>" + "*" * 2_000)
    world.spoil("d", "not json")
    rows = page(instance)
    assert ["in all", "c", "d", "b", "a"] == list(rows)
    assert "🟢 **[Running](/assets/a/job)** · lag unknown" == rows["a"]
    assert rows["b"].startswith("⚫ **[Stopped]") and "Its definition cannot be read" in rows["d"]
    assert len(rows["c"]) < 1_000 and "![image](x) &lt;b&gt;***" in MarkdownIt().render(rows["c"])


def test_an_unchanged_overview_is_repeated_so_that_its_age_shows_a_stopped_sensor(world, instance, monkeypatch):
    page(instance)
    monkeypatch.setattr(overview, "REPEAT_S", 3600)
    assert [] == report(live.observe_pipelines, instance)
    monkeypatch.setattr(overview, "REPEAT_S", 0)
    assert [overview.KEY] == [event.asset_key for event in report(live.observe_pipelines, instance)]


def test_dead_letters_and_lag_are_warnings(world, instance, living_driver, kafka, unique, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", kafka)
    monkeypatch.setattr(recent_letters, "RECOUNT_S", 0)
    # On a busy machine, a slow answer would count as an outage.
    monkeypatch.setattr(lag, "MEASURE_S_MAX", 60)
    name = unique.replace("-", "_")
    letters = dg.AssetKey([name, "dead_letters"])
    create_topic(kafka, unique)
    create_topic(kafka, f"{name}-dead-letters", 1)
    world.deploy(name, topic=unique)
    world.driver_row(name, living_driver)
    producer = ck.Producer({"bootstrap.servers": kafka})

    def reject(*reasons, age_s):
        for reason in reasons:
            producer.produce(f"{name}-dead-letters", b"x", headers={"reason": reason})
        assert 0 == producer.flush(60)
        finished_at = time.time() - age_s
        world.registry.add_batch(batch_row(name, "cities", 0, dead_letters=len(reasons), finished_at=finished_at))
        world.driver_row(name, living_driver)

    reject("not JSON", age_s=90_000)
    assert page(instance)[name].endswith("· caught up")
    assert shown_check(instance, letters, "none_recent").passed

    reject("late record", "user code failed: KeyError: secret", "user code failed: KeyError: other", age_s=60)
    health, headline, cause = judged(world, name)
    assert ("warning", "Running, with dead letters") == (health, headline)
    assert cause.startswith("3 dead letters in the last 24 hours: mostly user code failed: KeyError. ")
    assert "3 dead letters" in page(instance)[name]
    assert (False, "ERROR") == ((check := shown_check(instance, letters, "none_recent")).passed, check.severity.value)
    assert shown_check(instance, dg.AssetKey([name, "job"]), "running").passed
    job = build_definitions(settings_now()).resolve_implicit_global_asset_job_def()
    only = job.get_subset(asset_selection=set(), asset_check_selection={dg.AssetCheckKey(letters, "none_recent")})
    assert [False] == [each.passed for each in only.execute_in_process().get_asset_check_evaluations()]

    monkeypatch.setenv("ROLLFORWARD_CHECK_DEAD_LETTERS_MAX", "3")
    world.driver_row(name, living_driver)
    assert "ok" == judged(world, name)[0]
    Feed(kafka, unique, seed=1).send(5)
    assert ("warning", "Running, far behind") == judged(world, name)[:2]
    shown = page(instance, dg.AssetKey([name, "job"]))
    assert 5 == shown["lag"] and shown["lag seconds"] > 86_400 and shown["behind"].endswith("(5 records)")


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("state", ["recovering", "running"])
def test_failing_attempts_are_red_and_name_their_fault(world, living_driver, state, fault):
    world.deploy("sales")
    world.driver_row(
        "sales", living_driver, state=state, error=f"query q is retrying batch 3: {kafka_error(fault, 'x')}"
    )
    verdict = verdicts(settings_now(), world.registry)["sales"]
    assert ("failing", fault) == (verdict.health, verdict.to_json()["fault"])
    check = running_check(verdict)
    assert not check["passed"] and MESSAGES[fault] in check["description"] and "fault=" not in verdict.cause


def test_throttling_alone_is_a_warning(world, living_driver):
    world.deploy("sales")
    world.driver_row(
        "sales", living_driver, error=str(kafka_error(Fault.THROTTLING, "x")), progress={"trouble": "throttled"}
    )
    assert ("warning", "Running, throttled") == judged(world)[:2]
    check = running_check(verdicts(settings_now(), world.registry)["sales"])
    assert (False, "WARN") == (check["passed"], check["severity"].value)


def test_starting_does_not_last_for_ever(world, living_driver, monkeypatch):
    world.deploy("sales")
    world.dead_driver("sales", state="stopped")
    assert ("warning", "Starting") == judged(world)[:2]
    monkeypatch.setattr("ops.observability.outcomes.WAITING_S_MAX", 0)
    health, _, cause = judged(world)
    assert "failing" == health and cause.startswith("No driver has started")
    monkeypatch.setattr("ops.observability.outcomes.STARTING_S_MAX", -1)
    for state, health in (("starting", "failing"), ("recovering", "warning")):
        world.driver_row("sales", living_driver, state=state)
        assert health == judged(world)[0]


def test_a_start_that_fails_before_it_has_a_driver_shows_its_error(world):
    world.deploy("sales")
    world.dead_driver("sales", state="stopped")
    Restarts(world.registry.engine).end(world.claim_restart("sales", "it has stopped", "agent a"), "no Java was found")
    assert ("failing", "Failing", "No Java was found") == judged(world)


def test_a_crash_loop_is_one_event_of_the_job_asset_and_a_failed_check(world, instance, living_driver, monkeypatch):
    monkeypatch.setattr(live, "LAG_EVERY_S", 0)
    world.deploy("sales")
    job, events = dg.AssetKey(["sales", "job"]), []
    for offsets in range(3):
        found = {"sales": lag.PipelineLag(offsets=offsets)}
        monkeypatch.setattr("ops.observability.verdict.measure_lags", lambda *_, found=found: found)
        world.dead_driver("sales", state="failed", error="the script failed")
        events += report(live.observe_pipelines, instance)
        world.claim_restart("sales", "driver 7 failed: the script failed")
        world.next_driver("sales", living_driver)
        events += report(live.observe_pipelines, instance)
        assert not shown_check(instance, job, "running").passed
    assert 1 == sum(isinstance(each, dg.AssetMaterialization) and each.asset_key == job for each in events)
    assert [job, overview.KEY] == [each.asset_key for each in events if isinstance(each, dg.AssetObservation)]


@pytest.mark.parametrize("state", ["starting", "recovering", "running"])
def test_a_restore_shows_its_progress_and_is_failing_once_it_is_stuck(world, living_driver, state):
    world.deploy("sales")

    def restoring(stalled_s):
        tasks = [{"percent": 40, "left_s": 11.2, "stalled_s": stalled_s}, {"percent": 90, "left_s": 1, "stalled_s": 0}]
        world.driver_row("sales", living_driver, state=state, servers=[{"restoring": tasks}])
        return judged(world)

    assert ("warning", "Recovering", "The driver is restoring its stores: 40 % done, about 12 s left.") == restoring(
        120
    )
    health, _, cause = restoring(121)
    assert ("failing", True) == (health, "stuck at 40 %" in cause)


def test_status_and_dagster_show_the_recovery_time_of_the_slowest_server(
    world, instance, living_driver, kafka, monkeypatch
):
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", kafka)
    monkeypatch.setenv("ROLLFORWARD_SNAPSHOT_URL", "off")
    create_topic(kafka, world.service)
    world.deploy("sales", topic=world.service)
    servers = [{"tasks": ["q-0"], "recovery_s": 3.0}, {"tasks": ["q-1"], "recovery_s": 41.5}, {"tasks": []}]
    world.driver_row("sales", living_driver, servers=servers)
    world.registry.add_recovery(
        "sales", "start", {"task": "q-0", "way": "snapshot", "estimated_seconds": 4, "seconds": 5}
    )
    text = "recovery would take about 42 s, more than recovery_time_s (30 s)"
    assert f"sales: {text}" in CliRunner().invoke(app, ["status"]).stdout
    [shown] = json.loads(CliRunner().invoke(app, ["status", "--json"]).stdout)["pipelines"]
    last = {"estimated_s": 4, "seconds": 5, "ways": {"snapshot": 1}}
    assert {"estimated_s": 41.5, "wanted_s": 30, "restoring": None, "last": last} == shown["recovery"]
    assert text == page(instance, deployed(world.registry.pipeline("sales")).outline.keys.job)["recovery"]
    run = build_definitions(settings_now()).resolve_job_def("check_health").execute_in_process(instance=instance)
    [check] = [each for each in run.get_asset_check_evaluations() if each.check_name == "recovery_time"]
    assert (False, 41.5) == (check.passed, check.metadata["figure"].value)


def test_the_read_token_sees_that_a_write_fails_but_not_its_error(world, living_driver):
    world.deploy("sales")
    world.driver_row("sales", living_driver, error="no row for alice", progress={"trouble": "failed-write"})
    verdict = verdicts(settings_now(), world.registry)["sales"]
    assert ("warning", True) == (verdict.health, "alice" in verdict.cause)
    assert "alice" not in verdict.headline + public_cause(verdict)
    assert not running_check(verdict)["passed"]


def test_a_full_disk_is_named(world, monkeypatch):
    world.deploy("sales")
    world.dead_driver("sales")
    monkeypatch.setattr("ops.drivers.outages._FREE_BYTES_MIN", 2**60)
    verdict = verdicts(settings_now(), world.registry)["sales"]
    assert f"The disk of {world.home} is full" in verdict.cause and str(world.home) in verdict.problem.hint


def test_a_warning_never_hides_an_error(world):
    world.deploy("sales")
    world.dead_driver("sales", state="failed", error="the script failed")
    world.log.desire("sales", STOPPED)
    StandingWarnings(world.registry.engine).add(
        world.registry.pipeline("sales"), StandingWarning("", SHARED_NAME, "a name is shared")
    )
    health, _, cause = judged(world)
    assert "warning" == health and cause.startswith("Last error: the script failed. ") and "a name is shared" in cause


def test_a_job_links_only_to_what_can_work(world, tmp_path):
    world.deploy("sales")
    script = Script("job.py", "code", queries=(QueryRecord("q", "spark", "", "", "", "", ""),)).to_json()
    world.log.change(put(PIPELINE, "bronze", {**empty_body(1.0), "script": script}))
    (tmp_path / "pipelines.toml").write_text('[bronze]\nfile = "job.py"')
    specs = build_definitions(settings_now(project_dir=tmp_path)).resolve_all_asset_specs()
    operations = {"snapshot", "verify", "rescale", "replace", "rewind"}
    found = {each.key.path[0]: operations & each.metadata.keys() for each in specs if each.key.path[-1] == "job"}
    assert {"sales": operations - {"replace"}, "bronze": {"replace", "rewind"}} == found
