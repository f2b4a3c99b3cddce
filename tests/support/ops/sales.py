"""The pipeline of the guide to Airflow, with an API server."""

import json

import confluent_kafka as ck
from rollforward import Client
from sqlalchemy import select, update

from infra.ports import free_port
from ops.drivers import control
from ops.operations.table import SILENT_S_MAX, OperationRow
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import Registry
from tests.support.feed import create_topic
from tests.support.manual import example
from tests.support.served import TOKEN, Server
from tests.support.waiting import await_

GUIDE = "docs/guides/airflow.md"
SQL = example(GUIDE, "sql", "CREATE STREAM")
READ_TOKEN = "the-read-only-token"


class Sales:
    """The pipeline `name` reads the topic of that name. It is deployed, but not started."""

    def __init__(self, settings, name, folder, topic=None):
        self.settings, self.name, self.topic, self.points = settings, name, topic or name, folder / "api-points"
        self.points.mkdir()
        self.registry = Registry(settings.metastore)
        variables = {"ROLLFORWARD_FAILPOINTS": str(self.points), "ROLLFORWARD_READ_TOKEN": READ_TOKEN}
        self.server = Server(settings, folder, free_port(), **variables)
        self.client = Client(self.server.url, TOKEN)
        create_topic(settings.bootstrap_servers, self.topic, 1)
        self.sql = SQL.replace("'orders'", f"'{self.topic}'")
        deploy(self.sql, name, settings, self.registry)
        self.server.await_ready()

    def order(self, at, cents, shop="north"):
        """Send one order, and wait for its commit."""
        before = self.query().commit
        producer = ck.Producer({"bootstrap.servers": self.settings.bootstrap_servers})
        producer.produce(self.topic, json.dumps({"shop": shop, "cents": cents}), timestamp=int(at.timestamp() * 1000))
        assert 0 == producer.flush(60)
        await_("the order's commit", lambda: self.query().commit != before, tail=self.server.tail)

    def query(self):
        return self.client.report(self.name, "hourly").queries[0]

    def cents(self):
        rows = self.client.read_arrow(self.name, "hourly").sort_by("WINDOWSTART")
        return rows["CENTS"].to_pylist()

    def operations(self):
        """The stored operations, oldest first."""
        with self.registry.engine.connect() as connection:
            return connection.execute(select(OperationRow).order_by(OperationRow.began_at)).all()

    def let_heartbeats_expire(self):
        with self.registry.engine.begin() as connection:
            connection.execute(update(OperationRow).values(seen_at=OperationRow.seen_at - SILENT_S_MAX - 1))

    def close(self):
        self.server.close()
        control.end_drivers_of(self.settings.home)
        self.registry.close()
