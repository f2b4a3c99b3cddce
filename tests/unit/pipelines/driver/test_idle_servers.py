"""A script whose queries all run on Spark holds no store server."""

from contextlib import closing
from unittest.mock import Mock

import psutil

from pipelines import driver_process
from pipelines.config.settings import Settings
from pipelines.driver.servers.supervisor import StoreServers


def test_a_driver_without_tasks_starts_no_fork_server(tmp_path, monkeypatch):
    settings = Settings(bootstrap_servers="unused:1", home=tmp_path)
    before, started = set(psutil.Process().children()), []

    def run_pipeline(name, settings, *, until_end):
        with closing(StoreServers.of(name, settings)) as servers:
            servers.launch(expects_tasks=False)
            started.append(set(psutil.Process().children()) - before)

    monkeypatch.setattr("pipelines.run.run_pipeline", run_pipeline)
    monkeypatch.setattr(driver_process, "load_settings", lambda: settings)
    for name in ("jvm", "allocator"):
        monkeypatch.setattr(driver_process, name, Mock())
    driver_process.run("p", until_end=False, is_script=True)
    assert [set()] == started
