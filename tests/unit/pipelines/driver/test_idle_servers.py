"""A script whose queries all run on Spark holds no store server."""

from contextlib import closing

import psutil

from pipelines.config.settings import Settings
from pipelines.driver.servers.server_forks import launch_early
from pipelines.driver.servers.supervisor import StoreServers


def test_a_driver_without_tasks_ends_the_fork_server_that_it_launched_early(tmp_path):
    settings = Settings(bootstrap_servers="unused:1", home=tmp_path)
    before = set(psutil.Process().children())
    launch_early(settings, "p")
    assert 1 == len(set(psutil.Process().children()) - before)
    with closing(StoreServers.of("p", settings)) as servers:
        servers.launch(expects_tasks=False)
        assert set() == set(psutil.Process().children()) - before
