"""Several agents: where pipelines go, where requests go, and when a silent agent loses its pipelines. No driver runs."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from typer.testing import CliRunner

from ops.actions.drop import delete_files
from ops.agent import takeover
from ops.agent.service import Agent
from ops.cli.main import app
from ops.doctor.agents import agents
from ops.drivers import control, driver_logs
from ops.machine.environment import settings_now
from ops.mailbox import group
from ops.mailbox.tables import LAUNCH, Mailbox
from pipelines.config.settings import Settings
from pipelines.delivery.local_paths import is_shared
from pipelines.driver.lease import KafkaRenewals
from pipelines.host.processes import UNDER_AGENT
from pipelines.metastore.agents import find_assignment, record_checkpoint, record_memory
from pipelines.metastore.registry import RUNNING, STOPPED, DriverRow, Registry
from statestore.errors import Fenced, InvalidInput, Unavailable
from tests.support.command_log.fixtures import database, postgres
from tests.support.ops.agent_group import Rows, process_on
from tests.support.ops.dagster_world import instance, living_driver, tick, world
from tests.support.waiting import await_

__all__ = ["database", "instance", "living_driver", "postgres", "world"]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.full)])
def rows(request, tmp_path):
    url = f"sqlite:///{tmp_path / 'shared.db'}" if request.param == "sqlite" else request.getfixturevalue("database")
    with closing(Registry(url)) as registry:
        rows = Rows(registry)
        rows.beat("a", "b")
        yield rows


@pytest.fixture
def caller(world, monkeypatch):
    """The same rows, in the database that commands and Dagster use."""
    monkeypatch.setenv("ROLLFORWARD_AGENT", "main")
    rows = Rows(world.registry, world.log)
    rows.beat("a", "b")
    return rows


def test_a_new_pipeline_goes_to_the_least_loaded_running_agent_and_stays(rows):
    rows.beat("another_group", group_name="other")
    rows.beat("gone", age_s=60)
    assert ["a", "b", "a"] == [rows.run(name) for name in "pqr"]
    rows.log.desire("p", STOPPED)
    rows.log.desire("r", STOPPED)
    assert "a" == rows.run("s")
    rows.beat("c")
    assert "a" == group.assign(rows.registry, "main", "p")
    assert "c" == rows.run("t")


def test_a_silent_agents_pipelines_are_spread_over_the_others_and_do_not_return(rows):
    rows.run("p"), rows.run("q"), rows.run("r")
    rows.beat("c")
    rows.wait(8, "b", "c")
    assert {"p": "a", "q": "b", "r": "a"} == rows.places()
    rows.wait(2, "b", "c")
    assert {"p": "c", "q": "b", "r": "b"} == rows.places()
    seen = control.status(rows.registry, "p")
    assert not seen.alive and seen.needs_recovery.endswith("agent a and its driver sent no heartbeat for 8 s")
    rows.wait(20, "a", "b", "c")
    assert {"p": "c", "q": "b", "r": "b"} == rows.places()


def test_only_pipelines_that_fit_are_taken_over(rows):
    engine = rows.registry.engine
    assert ["a", "b", "a", "b", "a"] == [rows.run(name) for name in "pqrst"]
    rows.beat("c")
    record_memory(engine, "a", 9 << 30, {"p": 3 << 30, "r": 3 << 30, "t": 1 << 30})
    record_memory(engine, "b", 6 << 30, {"q": 1 << 30, "s": 1 << 30})
    record_memory(engine, "c", 2 << 30, {})
    rows.wait(10, "b", "c")
    [left] = [name for name, agent in rows.places().items() if agent == "a"]
    assert {"p": "b", "q": "b", "r": "b", "s": "b", "t": "c"} | {left: "a"} == rows.places() and left != "t"

    # The pipeline that has moved keeps its room before its driver is up.
    record_memory(engine, "b", 6 << 30, {"q": 1 << 30, "s": 1 << 30})
    rows.beat("a", age_s=60)
    rows.wait(10, "b", "c")
    with pytest.raises(Unavailable, match="no other agent has enough free memory"):
        control.launch(rows.settings, rows.registry, left)
    group.move(rows.registry, "main", left, "c")
    rows.wait(2, "b", "c")
    assert ("c", "dead") == (rows.places()[left], rows.registry.driver(left).state)


def test_an_old_peak_of_memory_is_forgotten(rows):
    rows.run("p")
    for size in [4 << 30] + [1 << 30] * 50:
        record_memory(rows.registry.engine, "a", 6 << 30, {"p": size})
    assert 1 << 30 == find_assignment(rows.registry.engine, "p").memory_bytes


def test_a_driver_that_returns_after_a_takeover_can_write_nothing(rows):
    registry, old = rows.registry, process_on(rows.run("p"))
    rows.wait(10, "b")
    for state in ("dead", "starting"):
        assert not registry.renew_lease("p", **old)
        assert not registry.driver_seen("p", **old, state="fenced")
        with pytest.raises(Fenced, match="moved to another agent"):
            registry.driver_started("p", **old, agent="a")
        assert state == registry.driver("p").state
        registry.driver_started("p", **process_on("b"), agent="b")


def test_a_driver_that_outlives_its_agent_is_left_alone(rows):
    old = process_on(rows.run("p"))
    rows.wait(20, "b", also=lambda: rows.registry.renew_lease("p", **old))
    assert {"p": "a"} == rows.places()


def test_a_sign_of_life_just_before_the_transaction_cancels_the_takeover(rows, monkeypatch):
    old = process_on(rows.run("p"))
    monkeypatch.setattr(takeover, "reach", lambda _: rows.registry.renew_lease("p", **old))
    rows.wait(10, "b")
    assert ({"p": "a"}, "running") == (rows.places(), rows.registry.driver("p").state)


@pytest.mark.parametrize("can_read", [False, True])
def test_after_an_outage_of_the_database_the_others_get_time_to_reconnect(rows, can_read):
    rows.run("p")
    rows.wait(2, "a", "b")
    if can_read:
        rows.wait(60)
    else:
        rows.now += 60
    rows.wait(36, "b")
    assert {"p": "a"} == rows.places()
    rows.wait(4, "b")
    assert {"p": "b"} == rows.places()


@pytest.mark.full
def test_after_an_outage_of_the_database_a_launch_does_not_kill_a_driver_that_is_reconnecting(
    caller, world, living_driver, monkeypatch
):
    monkeypatch.setenv(UNDER_AGENT, "")
    agent, served = Agent(settings_now(), caller.registry, name="b"), []
    agent._takeover, agent._serve = caller.observer, served.append
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    caller.change(DriverRow, heartbeat_at=time.time() - 20)
    Mailbox(caller.registry.engine, "b").submit(LAUNCH, "sales", {})
    caller.now += 20
    for seconds in (0, 28, 4):
        assert not agent._working
        caller.wait(seconds, "b")
        agent._dispatch()
    await_("the launch", lambda: served)


@pytest.mark.full
def test_an_agent_that_was_stopped_has_time_to_come_back_and_keeps_its_stopped_pipelines(rows):
    rows.run("p"), rows.run("q"), rows.run("r")
    for name in "pr":
        rows.registry.driver_seen(name, **process_on("a"), state="stopped")
    rows.log.desire("r", STOPPED)
    rows.beat("a", stopped=True)
    rows.wait(44, "b")
    assert "a" == rows.places()["p"]
    rows.wait(4, "b")
    assert {"p": "b", "q": "b", "r": "a"} == rows.places()
    assert "stopped" == rows.registry.driver("p").state


def test_a_query_on_spark_moves_only_with_a_shared_checkpoint_and_no_renewal_in_kafka(rows, monkeypatch):
    rows.run("p", on_spark=True)
    rows.wait(12, "b")
    assert {"p": "a"} == rows.places()
    with pytest.raises(InvalidInput, match="only agent a has the Spark checkpoint of q"):
        group.move(rows.registry, "main", "p", "b")
    assert "no other agent can take it over" in list(agents(rows.settings, rows.registry))[-1].text

    record_checkpoint(rows.registry.engine, "p", "q", is_portable=True)
    monkeypatch.setattr(KafkaRenewals, "latest", lambda _: str(min(rows.now, 30.0)))
    rows.wait(24, "b")
    assert {"p": "a"} == rows.places()
    rows.wait(2, "b")
    assert {"p": "b"} == rows.places()


@pytest.mark.parametrize(
    ("location", "url", "shared"),
    [
        ("/home/checkpoints/p/q", "", False),
        ("file:/tmp/q", "s3a://bucket/x", False),
        ("/mnt/nfs2/q", "/mnt/nfs", False),
        ("/mnt/nfs/q", "file:///mnt/nfs/", True),
        ("s3a://bucket/q", "", True),
    ],
)
def test_which_checkpoints_count_as_shared(location, url, shared):
    assert shared == is_shared(location, Settings(checkpoint_url=url))


@pytest.mark.full
def test_requests_reach_the_pipelines_agent_and_follow_it_in_a_takeover(caller):
    caller.run("p"), caller.run("q")
    a, b = (Mailbox(caller.registry.engine, name) for name in "ab")
    with ThreadPoolExecutor() as threads:
        log = threads.submit(driver_logs.read, settings_now(), "q", lines=1)
        b.finish(await_("the request", b.open_requests)[0].id, {"result": {"text": "of q", "offset": 4}})
        assert "of q" == log.result().text

        caller.beat("a", age_s=60)
        launch = threads.submit(control.launch, settings_now(), caller.registry, "p")
        [request] = await_("the request", a.open_requests)
        caller.wait(10, "b")
        a.finish(request.id, {"result": 1})
        assert [(request.id, LAUNCH)] == [(each.id, each.action) for each in b.open_requests()]
        b.finish(request.id, {"result": 2})
        assert 2 == launch.result()

        left = threads.submit(delete_files, settings_now(), "p", [])
        b.finish(await_("the request", b.open_requests)[0].id, {"result": None})
        assert ["agent a"] == list(left.result())
    assert {"q": "b"} == caller.places()


@pytest.mark.full
def test_an_agents_heartbeat_is_judged_by_the_databases_clock(rows, monkeypatch):
    if rows.registry.engine.dialect.name == "postgresql":
        ahead = time.time() + 3600
        monkeypatch.setattr(time, "time", lambda: ahead)
    mailbox = Mailbox(rows.registry.engine, "c")
    for _ in range(2):
        assert mailbox.heartbeat(group="main") is None
        assert [0, 0, 0] == [row.silent_s // 15 for row in group.read_group(rows.registry, "main").members.values()]


@pytest.mark.full
def test_status_doctor_and_the_sensor_say_where_pipelines_run(caller, world, instance):
    for name in ("sales", "stock"):
        world.deploy(name, desired=RUNNING)
        agent = group.assign(caller.registry, "main", name)
        caller.registry.driver_started(name, **process_on(agent), agent=agent)
    shown = json.loads(CliRunner().invoke(app, ["status", "--json"]).stdout)
    assert [("a", "host-a"), ("b", "host-b")] == [(each["agent"], each["host"]) for each in shown["pipelines"]]
    assert [["sales"], ["stock"]] == [member["pipelines"] for member in shown["agent"]["members"]]
    assert "host-b" in CliRunner().invoke(app, ["status"]).stdout

    caller.beat("a", age_s=60)
    for name in ("sales", "stock"):
        caller.registry.driver_died(caller.registry.driver(name), "")
    assert ["stock"] == [request.tags["rollforward/pipeline"] for request in tick(instance).run_requests]
    lost, running = agents(settings_now(), caller.registry)
    assert "error" == lost.level.value and "b is running on host-b, with stock" == running.text
    with pytest.raises(Unavailable, match="agent a on host-a has sent no heartbeat"):
        group.move(caller.registry, "main", "stock", "a")
    with pytest.raises(InvalidInput, match="agents=`a, b`"):
        group.move(caller.registry, "main", "stock", "c")
