"""Controlling drivers through the database, including those of other machines and earlier deployments."""

import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from fcntl import LOCK_EX, LOCK_SH, flock
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import insert, update
from sqlalchemy.exc import DatabaseError
from typer.testing import CliRunner

from infra import process
from infra.errors import CopiedHome
from infra.process import ProcessSpec
from ops.actions.backups import back_up
from ops.actions.past import require_stopped
from ops.cli.main import app
from ops.dagster import findings
from ops.doctor.examine import examine
from ops.drivers import control
from ops.local_stack.stop import stop_everything, stop_pipelines
from ops.machine.environment import settings_now
from ops.machine.registry import registry_of
from pipelines.config.settings import Settings
from pipelines.driver.heartbeat import Heartbeat
from pipelines.driver.pipeline import PipelineDriver
from pipelines.metastore import embedded
from pipelines.metastore.agents import AssignmentRow
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.foreground_marker import foreground_marker
from pipelines.metastore.reader import MetastoreReader
from pipelines.metastore.registry import RUNNING, STOPPED, DriverRow, PipelineDefinition, Registry
from pipelines.metrics.endpoint import Endpoint
from pipelines.reads import as_of as past
from statestore.errors import InvalidConfig, InvalidInput, RollforwardError, Unavailable
from statestore.runtime.files import write_atomic
from tests.support.infra.processes import start_sleep
from tests.support.ops.dagster_world import World, living_driver, world

__all__ = ["living_driver", "world"]
ELSEWHERE = "machine-b"


def ended_pid() -> int:
    """A pid that no process has."""
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    return child.pid


def unused(world: World) -> int:
    """Record a live driver on another machine, with a pid that is unused here. Returns the pid."""
    pid = ended_pid()
    world.registry.driver_started("sales", pid=pid, process_started=0.0, host=ELSEWHERE)
    beats(world, pid)
    return pid


def beats(world: World, pid: int, *, state: str = "running") -> bool:
    """Record a heartbeat of the remote driver."""
    return world.registry.driver_seen("sales", pid=pid, process_started=0.0, host=ELSEWHERE, state=state)


def change(world: World, **fields: float) -> None:
    """Update these fields of the driver's row."""
    with world.registry.engine.begin() as connection:
        connection.execute(update(DriverRow).values(**fields))


def deploy_again(world: World) -> None:
    """Simulate a drop and a new deploy under the same name, so the old driver belongs to an earlier deployment."""
    row = world.registry.pipeline("sales")
    body = {"sql": row.sql, "sources": row.sources, "queries": row.queries, "deployed_at": time.time()}
    world.log.change(put(PIPELINE, "sales", body))


@contextmanager
def launching(world: World) -> Iterator[None]:
    """Hold the launch lock, as a concurrent start does."""
    lock = world.home / "locks" / "sales.launch"
    lock.parent.mkdir(parents=True, exist_ok=True)
    with lock.open("w") as file:
        flock(file, LOCK_EX)
        yield


@pytest.fixture
def launches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make any attempt to start a driver raise."""

    def refuse(*_: object) -> None:
        raise Unavailable("a driver would be started")

    monkeypatch.setattr(control, "with_spark", refuse)


def launch(world: World) -> int:
    return control.launch(settings_now(), world.registry, "sales")


def raises(work: Callable[[], object], error: type[RollforwardError], match: str) -> dict[str, Any]:
    with pytest.raises(error, match=match) as raised:
        work()
    return raised.value.fields


@pytest.mark.usefixtures("launches")
def test_a_remote_driver_is_alive_while_its_heartbeat_is_fresh(world: World) -> None:
    world.deploy("sales", desired=RUNNING)
    pid = unused(world)
    status = control.status(world.registry, "sales")
    assert (True, "running", "") == (status.alive, status.state, status.needs_recovery)
    deployed_at = world.registry.pipeline("sales").deployed_at
    of_all = control.statuses(world.registry, {"sales": deployed_at})["sales"][0]
    assert status == replace(of_all, heartbeat_age_s=status.heartbeat_age_s)
    assert ELSEWHERE == raises(lambda: launch(world), Unavailable, "runs on another machine")["host"]
    world.log.desire("sales", STOPPED)
    raises(lambda: require_stopped(settings_now(), world.registry, "sales"), InvalidInput, "pipeline is not stopped")
    change(world, heartbeat_at=time.time() - control.HEARTBEAT_STALE_S - 1)
    require_stopped(settings_now(), world.registry, "sales")
    world.log.desire("sales", RUNNING)
    silent = control.status(world.registry, "sales")
    assert (False, "dead") == (silent.alive, silent.state)
    assert f"driver {pid} on {ELSEWHERE} has sent no heartbeat for" in silent.needs_recovery
    raises(lambda: launch(world), Unavailable, "a driver would be started")


@pytest.mark.usefixtures("launches")
def test_no_local_process_is_killed_for_a_remote_driver(world: World, living_driver: psutil.Process) -> None:
    world.deploy("sales")
    world.driver_row("sales", living_driver, host=ELSEWHERE)
    change(world, process_started=0.0)
    raises(lambda: launch(world), Unavailable, "runs on another machine")
    raises(lambda: control.end_driver(world.registry, "sales"), Unavailable, "is marked as running")
    world.log.desire("sales", STOPPED)
    ended = raises(lambda: control.end_driver(world.registry, "sales", timeout_s=0.3), Unavailable, "has not stopped")
    assert ELSEWHERE == ended["host"]
    change(world, heartbeat_at=0.0)
    raises(lambda: launch(world), Unavailable, "a driver would be started")
    assert not control.end_driver(world.registry, "sales")
    assert living_driver.status() != psutil.STATUS_ZOMBIE


def test_a_stop_waits_for_a_remote_driver_to_exit(world: World) -> None:
    world.deploy("sales", desired=STOPPED)
    pid = unused(world)
    ends = threading.Timer(0.3, lambda: beats(world, pid, state="stopped"))
    ends.start()
    assert control.end_driver(world.registry, "sales", timeout_s=30)
    ends.join()
    assert not control.end_driver(world.registry, "sales")


def test_down_leaves_a_driver_of_another_machine_alone(world: World) -> None:
    world.deploy("sales", desired=RUNNING)
    unused(world)
    told: list[str] = []
    assert [] == stop_pipelines(settings_now(), lambda _name, detail: told.append(detail))
    assert [f"runs on {ELSEWHERE} and is left alone"] == told
    assert RUNNING == world.registry.pipeline("sales").desired


def desired_after_down(world: World) -> dict[str, str]:
    stop_everything(settings_now(), lambda *_: None)
    return world.registry.desires()


def test_down_marks_only_the_pipelines_that_this_home_runs_or_is_restarting(
    world: World, kafka: str, living_driver: psutil.Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = {"crashed": "running", "failing": "failed", "moved": "stopped", "fenced": "fenced", "long_ago": "failed"}
    others = ("never_here", "never_began", "reassigned")
    for name in ("live", *ended, *others):
        world.deploy(name, desired=RUNNING)
    world.driver_row("live", living_driver)
    world.dead_driver("never_began", state="failed")
    for name, state in {**ended, "reassigned": "failed"}.items():
        world.dead_driver(name, state=state)
        world.add_batches(name, 1)
    with world.registry.engine.begin() as connection:
        connection.execute(update(DriverRow).filter_by(pipeline="long_ago").values(heartbeat_at=time.time() - 3600))
        connection.execute(insert(AssignmentRow).values(pipeline="reassigned", agent="b"))
    world.connect(kafka, monkeypatch)

    stopped = {name for name, desired in desired_after_down(world).items() if desired == STOPPED}
    assert {"live", "crashed", "failing"} == stopped
    assert not control.is_running(settings_now(), world.registry, "live")


def test_down_in_a_home_that_runs_nothing_writes_nothing(
    world: World, kafka: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("sales", desired=RUNNING)
    world.connect(kafka, monkeypatch)
    production = settings_now()
    for flags in ([], ["--wipe"]):
        result = CliRunner().invoke(app, ["down", *flags], env={"ROLLFORWARD_HOME": str(tmp_path / "laptop")})
        assert (0, False) == (result.exit_code, "sales" in result.output), result.output
    embedded.require_current(production)
    assert RUNNING == world.registry.pipeline("sales").desired


@pytest.mark.parametrize("is_foreground", [False, True])
def test_down_tells_two_homes_on_one_host_with_one_database_apart(
    world: World, kafka: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_foreground: bool
) -> None:
    stub = tmp_path / "stub" / "pipelines" / "driver_process.py"
    stub.parent.mkdir(parents=True)
    # Without it, the real package on PYTHONPATH would win.
    stub.with_name("__init__.py").touch()
    stub.write_text("input()")
    owner = tmp_path / "owner"
    command = [sys.executable, *(["-c", "input()"] if is_foreground else ["-m", "pipelines.driver_process", "live"])]
    environment = {**os.environ, "ROLLFORWARD_HOME": str(owner)}
    with subprocess.Popen(command, cwd=tmp_path / "stub", env=environment, stdin=subprocess.PIPE) as driver:
        for name in ("live", "crashed"):
            world.deploy(name)
        world.driver_row("live", psutil.Process(driver.pid))
        world.dead_driver("crashed")
        world.add_batches("crashed", 1)
        world.connect(kafka, monkeypatch)
        monkeypatch.setenv("ROLLFORWARD_METASTORE_URL", world.url)
        (owner / "logs").mkdir(parents=True)
        (owner / "logs" / "crashed-driver.log").touch()
        endpoint = Endpoint("live", Settings(home=owner), CollectorRegistry())
        if is_foreground:
            change(world, metrics_port=endpoint.open() or 0)

        with ExitStack() as stack:
            stack.callback(endpoint.close, forget=True)
            monkeypatch.setenv("ROLLFORWARD_HOME", str(tmp_path / "neighbour"))
            assert {"live": RUNNING, "crashed": RUNNING} == desired_after_down(world)
            assert driver.poll() is None
            monkeypatch.setenv("ROLLFORWARD_HOME", str(owner))
            assert {"live": STOPPED, "crashed": STOPPED} == desired_after_down(world)
            assert driver.poll() is not None


def test_down_marks_every_pipeline_if_the_broker_is_the_stacks(
    world: World, kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("never_started", desired=RUNNING)
    world.connect(kafka, monkeypatch)
    monkeypatch.setattr("infra.broker.Broker.address", kafka)
    stop_pipelines(settings_now(), lambda *_: None)
    assert {"never_started": STOPPED} == world.registry.desires()


def test_destructive_commands_do_not_rely_on_cached_state(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def away(*_: object) -> None:
        raise Unavailable("kafka does not answer")

    world.deploy("sales")
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", "127.0.0.1:1")
    monkeypatch.setattr(MetastoreReader, "__init__", away)
    settings = settings_now()
    assert embedded.refresh(settings) is None
    raises(lambda: require_stopped(settings, world.registry, "sales"), Unavailable, "does not answer")
    raises(
        lambda: embedded.set_desired_state("sales", STOPPED, settings, world.registry), Unavailable, "does not answer"
    )


def test_stop_waits_for_a_slow_broker_but_down_and_a_redundant_start_use_a_short_timeout(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited: list[float] = []

    def slow(_reader: MetastoreReader, settings: Settings, *_: object) -> None:
        waited.append(settings.request_timeout_s)
        raise Unavailable("kafka does not answer")

    world.deploy("sales")
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", "127.0.0.1:1")
    monkeypatch.setattr(MetastoreReader, "__init__", slow)
    settings = settings_now()
    look_s, whole_s = embedded.SHORT_TIMEOUT_S, settings.request_timeout_s
    for quickly in (False, True):
        stop = partial(embedded.set_desired_state, "sales", STOPPED, settings, world.registry, quickly=quickly)
        raises(stop, Unavailable, "does not answer")
    world.log.desire("sales", RUNNING)
    assert not embedded.set_desired_state("sales", RUNNING, settings, world.registry)
    # Stopping a running pipeline writes a statement, which `down` waits for too.
    raises(stop, Unavailable, "does not answer")
    assert [whole_s, look_s, look_s, look_s, whole_s] == waited


@pytest.mark.parametrize(("is_up", "told"), [(False, []), (True, ["is stopped, but the metastore may still mark"])])
def test_down_warns_of_a_possible_restart_only_for_pipelines_that_were_running(
    world: World, living_driver: psutil.Process, monkeypatch: pytest.MonkeyPatch, is_up: bool, told: list[str]
) -> None:
    def away(*_: object) -> None:
        raise Unavailable("kafka does not answer")

    world.deploy("sales")
    if is_up:
        world.driver_row("sales", living_driver)
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", "127.0.0.1:1")
    monkeypatch.setattr(MetastoreReader, "__init__", away)
    texts: list[str] = []
    stopped = stop_pipelines(settings_now(), lambda _name, detail: texts.append(detail))
    assert told == [text[:44] for text in texts if "may still" in text]
    assert (["sales"] if is_up else []) == stopped


@pytest.mark.parametrize("first", ["lock", "mark", "log", "backup", "past", "registry", "doctor"])
def test_the_data_directory_is_private_whichever_command_creates_it(world: World, tmp_path: Path, first: str) -> None:
    settings = Settings(home=world.home / "below", metastore_url=f"sqlite:///{tmp_path / 'elsewhere.db'}")
    with ExitStack() as stack:
        umask = os.umask(0o022)
        stack.callback(os.umask, umask)
        match first:
            case "lock":
                stack.enter_context(control._launching(settings, "sales"))
            case "mark":
                stack.enter_context(foreground_marker(settings.home, "sales"))
            case "log":
                registry = stack.enter_context(closing(Registry(settings.metastore)))
                definition = PipelineDefinition(name="sales", sql="", sources=[], queries=[], deployed_at=0.0)
                settings = settings.model_copy(update={"bootstrap_servers": "127.0.0.1:1"})
                PipelineDriver(definition, settings, registry, until_end=True)
            case "backup":
                with pytest.raises(InvalidConfig):
                    back_up(settings, keep=1)
            case "past":
                stack.enter_context(past.temporary_folder(settings))
            case "registry":
                stack.enter_context(registry_of(settings))
            case "doctor":
                list(examine(settings))
        made = [settings.home, *(path for path in settings.home.iterdir() if path.is_dir())]
        assert {0o700} == {folder.stat().st_mode & 0o777 for folder in made}


def test_a_driver_is_still_alive_after_a_clock_change(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.deploy("sales")
    heart = Heartbeat("sales", world.registry, lambda: ("running", []), lambda: None)
    heart.start(metrics_port=None)
    try:
        moved = psutil.boot_time() + 30
        monkeypatch.setattr(psutil._psplatform, "boot_time", lambda: moved)
        driver = world.registry.driver("sales")
        assert driver is not None and control.is_alive(driver)
        assert "" == control.status(world.registry, "sales").needs_recovery
    finally:
        heart.end("stopped", "")


def test_down_in_a_copied_data_directory_leaves_the_originals_drivers_alone(
    world: World, tmp_path: Path, living_driver: psutil.Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    record = world.home / "run" / "kafka.json"
    start_sleep(ProcessSpec("kafka", ("/bin/sleep", "600"), {}, world.home, world.home / "kafka.log", record))
    try:
        shutil.copytree(world.home, tmp_path / "copy")
        monkeypatch.setenv("ROLLFORWARD_HOME", str(tmp_path / "copy"))
        with pytest.raises(CopiedHome, match="is a copy of another"):
            stop_everything(settings_now(), lambda *_: None, wipe=True)
    finally:
        assert process.stop(record)
    assert living_driver.is_running()
    assert (tmp_path / "copy" / "metastore.db").exists()


def test_a_wipe_reports_a_damaged_database_outside_the_data_directory(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = tmp_path / "elsewhere.db"
    database.write_text("this is no database")
    monkeypatch.setenv("ROLLFORWARD_METASTORE_URL", f"sqlite:///{database}")
    (world.home / "kafka").mkdir(parents=True)
    with pytest.raises(DatabaseError):
        stop_everything(settings_now(), lambda *_: None, wipe=True)
    assert database.exists()
    assert not (world.home / "kafka").exists()


def test_a_wipe_reports_a_driver_that_cannot_be_stopped(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise psutil.AccessDenied(1)

    world.home.mkdir()
    (world.home / "metastore.db").touch()
    monkeypatch.setattr("ops.local_stack.stop.stop_pipelines", refuse)
    with pytest.raises(psutil.AccessDenied):
        stop_everything(settings_now(), lambda *_: None, wipe=True)
    assert not (world.home / "metastore.db").exists()


@pytest.mark.usefixtures("launches")
def test_a_launch_replaces_the_driver_of_an_earlier_deployment(world: World, living_driver: psutil.Process) -> None:
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    assert living_driver.pid == launch(world)
    change(world, started_at=time.time() - 3600)
    deploy_again(world)
    raises(lambda: launch(world), Unavailable, "a driver would be started")
    assert not living_driver.is_running() or living_driver.status() == psutil.STATUS_ZOMBIE


@pytest.mark.usefixtures("launches")
def test_a_launch_waits_for_a_stopping_driver_and_starts_a_new_one(world: World, living_driver: psutil.Process) -> None:
    world.deploy("sales", desired=RUNNING)
    world.driver_row("sales", living_driver, state=control.STOPPING)
    status = control.status(world.registry, "sales")
    assert (True, "", False) == (status.alive, status.needs_recovery, control.is_up(status))
    reported: list[str] = []

    def end_driver_once_awaited(_step: str, detail: str) -> None:
        if not reported:
            threading.Timer(0.5, living_driver.terminate).start()
        reported.append(detail)

    started = time.monotonic()
    raises(
        lambda: control.launch(settings_now(), world.registry, "sales", on_progress=end_driver_once_awaited),
        Unavailable,
        "a driver would be started",
    )
    assert time.monotonic() - started >= 0.5
    assert f"waiting for driver {living_driver.pid} to stop" == reported[0]


def test_a_driver_that_died_while_stopping_needs_recovery(world: World) -> None:
    world.deploy("sales", desired=RUNNING)
    world.dead_driver("sales", state=control.STOPPING)
    status = control.status(world.registry, "sales")
    assert ("dead", True) == (status.state, "died" in status.needs_recovery)


def test_a_driver_started_after_the_deployment_belongs_to_it(world: World, living_driver: psutil.Process) -> None:
    world.deploy("sales")
    deploy_again(world)
    world.driver_row("sales", living_driver)
    assert living_driver.pid == launch(world)


def test_a_stop_reports_a_stuck_launch_unless_the_pipeline_should_run_again(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("sales", desired=STOPPED)
    monkeypatch.setattr(control, "_LAUNCH_S", 0.3)

    def end() -> bool:
        return control.end_running(settings_now(), world.registry, "sales")

    with launching(world):
        raises(end, Unavailable, "still being started")
        world.log.desire("sales", RUNNING)
        assert not end()


def test_the_time_to_stop_a_driver_does_not_count_against_the_launch_timeout(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("sales", desired=STOPPED)
    monkeypatch.setattr(control, "_LAUNCH_S", 0.3)
    ended = iter([True])

    def end_driver(*_: object, **__: object) -> bool:
        time.sleep(0.5)
        return next(ended, False)

    # The launcher notices the exit a moment later.
    looks = iter([True, False])
    monkeypatch.setattr(control, "end_driver", end_driver)
    monkeypatch.setattr(control, "is_launching", lambda *_: next(looks))
    assert control.end_running(settings_now(), world.registry, "sales")


def test_concurrent_checks_of_the_launch_lock_do_not_look_like_a_launch(world: World) -> None:
    lock = world.home / "locks" / "sales.launch"
    lock.parent.mkdir(parents=True)
    lock.touch()
    with lock.open() as file:
        flock(file, LOCK_SH)
        assert not control.is_launching(settings_now(), "sales")


def test_findings_ignore_a_dropped_pipeline_except_for_its_leftover_processes(
    world: World, living_driver: psutil.Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("sales")
    world.dead_driver("sales", state="failed", error="batch failed query=`cities` batch=`7`")
    change(world, started_at=time.time() - 3600)
    deploy_again(world)
    monkeypatch.setattr(findings, "leftover_servers", lambda _driver: [living_driver])
    found = findings.diagnose(settings_now(), world.registry, "sales")
    assert "No driver has been started yet" in found.text()
    assert "batch failed" not in found.text()
    assert f"left by a dead driver: pid {living_driver.pid}" in found.text()


def test_a_pipeline_with_a_launch_in_progress_does_not_count_as_stopped(world: World) -> None:
    world.deploy("sales", desired=STOPPED)
    with launching(world):
        raises(
            lambda: require_stopped(settings_now(), world.registry, "sales"), InvalidInput, "pipeline is not stopped"
        )
        result = CliRunner().invoke(app, ["drop", "sales"])
    assert 1 == result.exit_code
    assert "pipeline is running or starting" in result.output
    require_stopped(settings_now(), world.registry, "sales")


def test_down_ends_a_driver_whose_pipeline_was_dropped(world: World, living_driver: psutil.Process) -> None:
    started = living_driver.create_time()
    world.registry.driver_started("gone", pid=living_driver.pid, process_started=started, host="here")
    assert ["gone"] == stop_pipelines(settings_now(), lambda *_: None)
    assert not living_driver.is_running() or living_driver.status() == psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("state", ["failed", "fenced", "running"])
def test_the_failure_of_an_earlier_deployments_driver_is_not_shown(world: World, state: str) -> None:
    world.deploy("sales")
    world.dead_driver("sales", state=state, error="batch failed query=`cities` batch=`7`")
    change(world, started_at=time.time() - 3600)
    of_its_own = control.status(world.registry, "sales").state
    assert ("dead" if state == "running" else state) == of_its_own
    deploy_again(world)
    status = control.status(world.registry, "sales")
    assert ("never started", "", "") == (status.state, status.error, status.needs_recovery)
    deployed_at = world.registry.pipeline("sales").deployed_at
    assert (status, None) == control.statuses(world.registry, {"sales": deployed_at})["sales"]


def test_a_living_driver_of_an_earlier_deployment_is_seen(world: World, living_driver: psutil.Process) -> None:
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    change(world, started_at=time.time() - 3600)
    deploy_again(world)
    assert living_driver.pid == control.status(world.registry, "sales").pid


def test_only_the_process_that_created_the_row_can_update_it(world: World) -> None:
    world.deploy("sales")
    pid = unused(world)
    assert beats(world, pid)
    others = ({"process_started": 1.0, "host": ELSEWHERE}, {"process_started": 0.0, "host": "machine-c"})
    for other in others:
        assert not world.registry.driver_seen("sales", pid=pid, **other, state="stopped")  # type: ignore[arg-type]
        world.registry.spark_page("sales", pid=pid, **other, url="http://other")  # type: ignore[arg-type]
    row = world.registry.driver("sales")
    assert row is not None
    assert ("running", None) == (row.state, row.spark_url)


def test_the_row_of_an_earlier_driver_with_the_same_pid_is_not_mistaken_for_the_new_one(
    world: World, living_driver: psutil.Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.deploy("sales")
    world.driver_row("sales", living_driver)
    change(world, process_started=0.0)
    monkeypatch.setattr(control, "with_spark", lambda settings, _tell: settings)
    monkeypatch.setattr(control, "driver_environment", lambda _settings: {})

    class Started:
        pid = living_driver.pid

        def __init__(self, *_: object, **__: object) -> None:
            pass

        def poll(self) -> None:
            return None

    monkeypatch.setattr(subprocess, "Popen", Started)
    raises(
        lambda: control.launch(settings_now(), world.registry, "sales", timeout_s=0.3),
        Unavailable,
        "driver is not running yet",
    )


def test_status_names_a_full_disk_that_stops_the_drivers_first_write(world, monkeypatch):
    # These would kill the JVMs that the tests share, and delete their sockets.
    monkeypatch.setattr("pipelines.spark.jvm.end", lambda: None)
    monkeypatch.setattr("pipelines.spark.jvm.remove_files", lambda _: None)
    settings = settings_now().model_copy(update={"bootstrap_servers": "127.0.0.1:1"})
    world.deploy("sales", desired=RUNNING)
    full = world.home / "full"
    full.symlink_to("/dev/full")
    monkeypatch.setattr("pipelines.metrics.endpoint.write_atomic", partial(write_atomic, temporary=full))
    driver = PipelineDriver(world.registry.pipeline("sales"), settings, world.registry, until_end=False)
    with pytest.raises(Unavailable, match="disk is full"):
        driver.run()
    assert "failed" == control.status(world.registry, "sales").state
    assert "Unavailable: disk is full" in " ".join(CliRunner().invoke(app, ["status"]).output.split())


def test_a_launch_fails_when_its_driver_hangs_while_it_starts(world, living_driver, monkeypatch):
    world.deploy("sales")
    world.driver_row("sales", living_driver, state="recovering")
    monkeypatch.setattr(control, "_HANGS_S", 0.2)
    raises(lambda: control.launch(settings_now(), world.registry, "sales"), Unavailable, "stopped sending heartbeats")


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_launch_outlasts_its_timeout_only_while_a_restore_advances(world, living_driver, is_stuck):
    world.deploy("sales")
    restore = {"task": "q-0", "unit": "bytes", "amount": 1, "percent": 1, "left_s": None, "stalled_s": 121 * is_stuck}
    world.driver_row("sales", living_driver, state="recovering", servers=[{"restoring": [restore]}])
    polls = []

    def on_progress(*_):
        polls.append(None)
        if len(polls) == 15:
            world.driver_row("sales", living_driver)

    def launch():
        return control.launch(settings_now(), world.registry, "sales", timeout_s=1, on_progress=on_progress)

    if is_stuck:
        raises(launch, Unavailable, "driver is not running yet")
    else:
        assert living_driver.pid == launch()
