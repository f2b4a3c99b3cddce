"""`verify`, `recover --dry-run` and `drop` with stores on servers that have their own folders."""

import json

import pytest

from infra.ports import free_port
from ops.recovery_plans import plans_of
from ops.remote_stores import RemoteStores
from ops.verification import verify_pipeline
from pipelines.deploy import deployed_queries
from pipelines.driver.chain import Chain
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.driver.services import Services
from pipelines.metastore.embedded import deploy
from pipelines.spark.session import SparkStart
from statestore.config import RocksConfig, ServerConfig
from statestore.server.service import StoreServer
from tests.support.certificates import secrets
from tests.support.feed import SQL
from tests.support.scripts import ScriptWorld


def quiet(*_):
    pass


def test_the_commands_reach_the_stores_of_two_servers(settings, unique, tmp_path, monkeypatch):
    for name, value in secrets(tmp_path / "tls").items():
        monkeypatch.setenv(name, value)
    addresses, kafka = [f"tls://127.0.0.1:{free_port()}" for _ in range(2)], settings.kafka_config()
    folders = [tmp_path / "first", tmp_path / "second"]
    machines = [
        StoreServer(ServerConfig(address, address, kafka, RocksConfig(), states=folder))
        for address, folder in zip(addresses, folders, strict=True)
    ]
    world = ScriptWorld(settings.model_copy(update={"store_server_addresses": addresses}), unique, tmp_path / "project")
    settings = world.settings
    try:
        row, _ = deploy(SQL.format(topic=unique), unique, settings, world.registry)
        world.send(*(json.dumps({"auction": n, "price": 1}) for n in range(20)))
        servers = StoreServers(
            unique, 0, settings.states, kafka, transactions=True, log_file=tmp_path / "log", addresses=tuple(addresses)
        )
        (deployed,) = deployed_queries(row)
        chain = Chain([(deployed, None)], Services(settings, servers, SparkStart(lambda: pytest.fail("no Spark"))))
        chain.launch(until_end=True)
        assert chain.join(120) and chain.error is None
        # While the servers have the stores open.
        for against in ("digest", "changelog"):
            outcome = verify_pipeline(row, settings, quiet, percent=100, against=against)
            assert (True, [], 20) == (outcome.passed, outcome.skipped, sum(each.keys for each in outcome.verified))
        chain.close()
        servers.close()
        found = [(plan["server"], plan["way"], plan["local_batch"]) for plan in plans_of(row, settings, quiet)]
        assert [(address, "nothing", 0) for address in addresses] == found
        left = RemoteStores(settings).delete(deployed.task_specs(settings.states))
        assert ["changelog still exists" in reason for reason in left.values()] == [True, True]
        assert all((folder / unique).exists() for folder in folders)
        assert {} == json.loads(world.command("drop", unique, "--json").stdout)["stores_left"]
        assert [[], []] == [list(folder.iterdir()) for folder in folders]
    finally:
        world.registry.close()
        for machine in machines:
            machine.shutdown()
            machine.close_tasks()
