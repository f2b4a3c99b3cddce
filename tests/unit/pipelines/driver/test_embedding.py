"""The settings under which a driver may keep tasks in its own process."""

from contextlib import closing

import pytest

from pipelines.config.settings import Settings
from pipelines.driver.servers.supervisor import StoreServers

OTHER_DISK = "/dev/shm/states"


@pytest.mark.parametrize(
    ("changed", "may_embed"),
    [
        ({}, True),
        ({"tasks_in_driver": False}, False),
        ({"small_batch_records": 0}, False),
        ({"store_server_addresses": ["tls://unused:1"]}, False),
        ({"state_dir": OTHER_DISK}, False),
        ({"state_dir": OTHER_DISK, "metastore_url": "postgresql://unused/metastore"}, True),
    ],
)
def test_tasks_may_be_in_the_driver_unless_a_setting_rules_it_out(tmp_path, changed, may_embed):
    settings = Settings(home=tmp_path, bootstrap_servers="unused:1", **{"metastore_url": "", **changed})
    with closing(StoreServers.of("p", settings)) as servers:
        assert servers.may_embed is may_embed
