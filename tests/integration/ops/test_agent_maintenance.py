"""An agent's maintenance jobs on a real broker, without Dagster."""

import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from typer.testing import CliRunner

from ops.actions.snapshots import repositories
from ops.agent import maintenance, maintenance_jobs, service
from ops.cli.main import app
from ops.doctor.agents import agents
from ops.machine.environment import settings_now
from pipelines.host.processes import UNDER_AGENT
from pipelines.metastore.agents import find_agent
from pipelines.metastore.degraded import MetastoreDegraded
from pipelines.metastore.embedded import deploy, metastore
from tests.integration.ops.test_dagster_storage_assets import put_snapshot
from tests.support.feed import Feed, create_topic
from tests.support.ops.dagster_world import SQL, world
from tests.support.waiting import await_

__all__ = ["world"]


def test_racing_agents_write_one_checkpoint_and_a_damaged_log_is_left_alone(world, kafka, unique, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_BOOTSTRAP_SERVERS", kafka)
    settings = settings_now(agent="main")
    for job in maintenance_jobs.intervals_s(settings):
        maintenance_jobs.run(settings, job, agent="a")
    create_topic(kafka, unique)
    deploy(SQL.format(topic=unique, table="cities"), unique, settings, world.registry)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda agent: maintenance_jobs.run(settings, "checkpoint_metastore", agent=agent), "abc"))
    with metastore(settings) as opened:
        assert 1 == [each.kind for each in opened.projection.commands(newest=9)].count("checkpoint")
        assert 1 == len(opened.log.read(*opened.log.settled()))
        # Each of these has read the log's bounds just before another process trimmed it.
        start, end = opened.log.settled()
        monkeypatch.setattr(opened.log, "settled", iter([(0, end), (0, end), (start, end)]).__next__)
        assert start == opened.trim()
        assert 1 == len(opened.backup(world.home / "backup").records)
        opened.log.trim(before=opened.log.bounds()[1])
    with pytest.raises(MetastoreDegraded):
        maintenance_jobs.run(settings, "backup_metastore", agent="a")
    assert not (world.home / "backups").exists()


@pytest.mark.full
def test_an_agent_does_every_job_and_shows_a_failure_until_it_is_repaired(world, kafka, unique, monkeypatch, tmp_path):
    create_topic(kafka, unique)
    Feed(kafka, unique, seed=1).send(10)
    for name in ("broken", "sales"):
        world.deploy(name, topic=unique)
    world.connect(kafka, monkeypatch)
    monkeypatch.setenv("ROLLFORWARD_AGENT", "main")
    monkeypatch.setenv(UNDER_AGENT, "")
    for module, name in ((maintenance, "_POLL_S"), (maintenance, "_PAUSE_S"), (service, "_REPORT_S")):
        monkeypatch.setattr(module, name, 0.5)
    settings = settings_now(snapshot_retention_s=0, archive_url=(tmp_path / "archive").as_uri(), log_bytes_max=5)
    broken, sales = (repositories(row, settings)["cities-0"] for row in world.registry.pipelines())
    broken.objects.put(broken.layout.manifest(1), b"no manifest")
    sales.objects.put(sales.layout.file("0" * 64), bytes(500))
    for batch in range(5):
        put_snapshot(world, 0, batch)
    (world.home / "logs").mkdir(exist_ok=True)
    (world.home / "logs" / "sales-driver.log").write_text("a long line")
    agent, stop, before = service.Agent(settings, world.registry), threading.Event(), psutil.Process().children()

    def errors():
        row = find_agent(world.registry.engine, "main")
        return row and row.maintenance_errors

    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(agent.run, stop)
        try:
            assert ["collect_snapshots"] == list(await_("the failure", errors, timeout_s=180)), errors()
            shown = "collect_snapshots has failed on agent main: broken: "
            assert shown in CliRunner().invoke(app, ["status"]).stdout
            assert any(shown in finding.text for finding in agents(settings, world.registry))
            assert [2, 3, 4] == sorted(sales.batches())
            broken.objects.delete([broken.layout.manifest(1)])
            await_("the next attempt", lambda: not errors())
            assert agent.is_ready
        finally:
            stop.set()
        running.result()
    await_("the end of the jobs", lambda: set(psutil.Process().children()) <= set(before))
    assert 1 == len(list((world.home / "backups").iterdir()))
    assert list((tmp_path / "archive").rglob("*.parquet"))
    assert "a long line" == (world.home / "logs" / "sales-driver.log.1").read_text()
