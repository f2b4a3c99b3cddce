"""Callers of an agent that is missing, dead or restarting, and the agent's own rules. No driver runs."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import update
from typer.testing import CliRunner

from ops.agent import actions
from ops.cli.main import app
from ops.dagster.jobs import launch_pipeline, recover_pipeline
from ops.drivers import control, driver_logs
from ops.machine.environment import settings_now
from ops.mailbox import client
from ops.mailbox.tables import DELETE, END, LAUNCH, Mailbox
from ops.observability.outcomes import driver_state
from pipelines.metastore.agents import AgentRow
from pipelines.metastore.registry import RUNNING, STOPPED, DriverRow
from statestore.errors import FormatUnsupported, InvalidInput, Unavailable, Unrecoverable
from tests.integration.ops.test_dagster_jobs import failure, run
from tests.support.ops.dagster_world import instance, living_driver, tick, world
from tests.support.waiting import await_

__all__ = ["instance", "living_driver", "world"]


@pytest.fixture
def mailbox(world, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_AGENT", "main")
    world.deploy("sales", desired=RUNNING)
    return Mailbox(world.registry.engine, "main")


def change(world, table, **fields):
    with world.registry.engine.begin() as connection:
        connection.execute(update(table).values(**fields))


def perform(world, mailbox, action, pipeline="sales", **arguments):
    request = mailbox.request(mailbox.submit(action, pipeline, arguments))
    settings = settings_now().model_copy(update={"agent": ""})
    return actions.perform(actions.Call(settings, world.registry, request, lambda *_: None))


@pytest.mark.parametrize("fate", ["has never run", "has been stopped", "has sent no heartbeat"])
def test_without_its_agent_nothing_is_queued_and_everyone_says_why(world, mailbox, instance, fate):
    if fate != "has never run":
        mailbox.heartbeat(stopped=fate == "has been stopped")
    if fate == "has sent no heartbeat":
        change(world, AgentRow, heartbeat_at=time.time() - 60)
    for job, op in ((launch_pipeline, "launch"), (recover_pipeline, "recover")):
        told = failure(run(job, op, instance, pipeline="sales")).description
        assert fate in told and "start `rollforward agent`" in told
    assert fate in json.loads(CliRunner().invoke(app, ["status", "--json"]).stdout)["agent"]["problem"]
    assert [] == mailbox.open_requests()
    waiting = tick(instance)
    assert not waiting.run_requests and fate in waiting.skip_reason.skip_message
    down = client.problem(world.registry, "main")
    state, detail = driver_state(control.status(world.registry, "sales"), recovering=False, agent_down=down)
    assert state == "failed" and fate in detail
    mailbox.heartbeat()
    assert ["launch_pipeline"] == [request.job_name for request in tick(instance, waiting.cursor).run_requests]


def test_with_an_agent_the_sensor_accepts_a_container_per_run_and_waits_for_a_launch(
    world, mailbox, instance, monkeypatch
):
    monkeypatch.setattr(type(instance), "run_launcher", property(lambda _: type("K8sRunLauncher", (), {})()))
    mailbox.heartbeat()
    assert 1 == len(tick(instance).run_requests)
    mailbox.submit(LAUNCH, "sales", {})
    assert "sales is being started" == tick(instance).skip_reason.skip_message
    assert control.is_running(settings_now(), world.registry, "sales")


def test_a_caller_gets_the_agents_error_with_its_class_and_fields(world, mailbox):
    mailbox.heartbeat()
    with ThreadPoolExecutor() as threads:
        asked = threads.submit(control.launch, settings_now(), world.registry, "sales")
        [request] = await_("the request", mailbox.open_requests)
        error = Unrecoverable("no way back", task="cities-0", log=world.home, hint="reset it")
        mailbox.finish(request.id, {"error": actions.describe(error, "main")})
        with pytest.raises(Unrecoverable, match=r"no way back task=`cities-0` .* agent=`main`; hint: reset it"):
            asked.result()
    assert mailbox.request(request.id) is None


def test_a_request_stays_when_its_caller_gives_up_on_a_dead_agent(world, mailbox, monkeypatch):
    monkeypatch.setattr(client, "RESTART_S", 0.2)
    mailbox.heartbeat()
    with ThreadPoolExecutor() as threads:
        asked = threads.submit(control.launch, settings_now(), world.registry, "sales")
        await_("the request", mailbox.open_requests)
        change(world, AgentRow, heartbeat_at=0.0)
        with pytest.raises(Unavailable, match=r"sent no heartbeat.*will then carry out this request"):
            asked.result()
    assert {"sales"} == mailbox.launching()


def test_a_name_belongs_to_an_agent_elsewhere_until_its_heartbeat_is_stale(world, mailbox):
    mailbox.heartbeat()
    change(world, AgentRow, host="machine-b", process_started=0.0)
    assert "machine-b" == mailbox.heartbeat().host
    change(world, AgentRow, heartbeat_at=time.time() - 60)
    assert mailbox.heartbeat() is None
    assert "machine-b" != mailbox.process().host


def test_an_agents_driver_is_judged_by_its_row_also_under_this_host_name(world, mailbox):
    pid = world.dead_driver("sales")
    change(world, DriverRow, agent="main")
    assert control.is_up(control.status(world.registry, "sales"))
    assert not control.is_on_other_machine(settings_now(), world.registry.driver("sales"))
    with pytest.raises(Unavailable, match="agent main has never run"):
        control.end_driver(world.registry, "sales")
    assert world.registry.driver_died(world.registry.driver("sales"), "killed by SIGKILL")
    seen = control.status(world.registry, "sales")
    assert ("dead", False) == (seen.state, seen.alive)
    assert seen.needs_recovery.startswith(f"driver {pid} on ") and seen.needs_recovery.endswith("killed by SIGKILL")


def test_requests_that_no_longer_apply_change_nothing(world, mailbox, living_driver):
    world.driver_row("sales", living_driver)
    assert not perform(world, mailbox, END, started_at=1.0, timeout_s=0)
    assert control.status(world.registry, "sales").alive
    world.log.desire("sales", STOPPED)
    with pytest.raises(Unavailable, match="was stopped before"):
        perform(world, mailbox, LAUNCH, timeout_s=1, accept_loss=False)
    (world.home / "state" / "sales").mkdir(parents=True)
    for name in ("sales", "."):
        with pytest.raises(InvalidInput):
            perform(world, mailbox, DELETE, name)
    assert (world.home / "state" / "sales").exists()
    with pytest.raises(FormatUnsupported, match="same version"):
        perform(world, mailbox, "newer")


def test_a_log_is_followed_across_a_rotation(world):
    settings = settings_now()
    assert driver_logs.read(settings, "sales", lines=2) is None
    path = driver_logs.driver_log(settings, "sales")
    path.parent.mkdir(parents=True)
    path.write_text("a\nb\nc\n")
    assert driver_logs.Excerpt("b\nc\n", 6) == driver_logs.read(settings, "sales", lines=2)
    assert driver_logs.Excerpt("", 6) == driver_logs.read(settings, "sales", lines=0)
    assert driver_logs.Excerpt("c\n", 6) == driver_logs.read(settings, "sales", offset=4)
    path.write_text("d\n")
    assert driver_logs.Excerpt("d\n", 2) == driver_logs.read(settings, "sales", offset=6)
