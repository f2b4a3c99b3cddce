"""Starts a script's queries with the driver's own launcher, in the test's process and on its JVM."""

from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from unittest.mock import patch

from confluent_kafka import Producer

from pipelines.driver.table_watch import TableWatch
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.script_runtime.hosting.intercept import intercept_queries
from pipelines.script_runtime.queries.launcher import Launcher
from pipelines.script_runtime.queries.live import Queries
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.variables import Secrets
from pipelines.tables.arrow.support import is_lake
from statestore.kafka.admin import Admin
from tests.support.chains import services_of


def placed_as_in_0_4():
    """Within the block, a new stateless query to Parquet or Delta goes on the engine, where release 0.4 put it."""
    return patch("pipelines.scripts.compiler.planner.stays_on_engine", lambda request: is_lake(request.writer))


class ScriptPipeline:
    """A deployed script that has no queries yet, and a source topic of the same name. `fields` are those of `Script`."""

    def __init__(self, settings, name, **fields):
        self.settings, self.name = settings, name
        self._exits = ExitStack()
        self.registry = self._exits.enter_context(closing(Registry(settings.metastore)))
        self._services = services_of(settings, name)
        self._exits.enter_context(closing(self._services.servers)).launch()
        Admin(settings.kafka_config()).create(name, partitions=1, settings={})
        self._producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
        execute(deploy_job(name, Job(Script("job.py", "0" * 64, **{"tasks": 1, **fields}).to_json(), ())), settings)

    def send(self, *values):
        for value in values:
            self._producer.produce(self.name, value.encode())
        assert 0 == self._producer.flush(30)

    def read(self, session):
        """The topic from its beginning, with each value in the column `id`."""
        options = {"kafka.bootstrap.servers": self.settings.bootstrap_servers, "startingOffsets": "earliest"}
        return session.readStream.format("kafka").load(**options, subscribe=self.name).selectExpr("string(value) AS id")

    def watch_tables(self):
        """Make later drivers store the summaries of their tables."""
        watch = TableWatch(self.registry.engine, self.registry.pipeline(self.name), 3600)
        self._services = replace(self._services, tables=watch)

    def change_settings(self, **changes):
        """Give the later drivers other settings."""
        self.settings = self.settings.model_copy(update=changes)
        self._services = replace(self._services, settings=self._services.settings.model_copy(update=changes))

    @contextmanager
    def driver(self, on_batch=lambda _done: None):
        """One run of the script: within the block, `writeStream` starts queries as it does in a new driver."""
        row, queries = self.registry.pipeline(self.name), Queries()
        arguments = (self.registry, self._services, queries, Secrets(), [], on_batch)
        launcher = Launcher(row, Script.from_json(row.script), *arguments, ignores_intervals=False)
        try:
            with intercept_queries(queries, launcher.start, lambda _options: None):
                yield launcher
        finally:
            queries.stop_all()
            launcher.writes.close(60)
            launcher.checkpoints.close(60)

    def close(self):
        self._exits.close()
