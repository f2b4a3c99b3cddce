from contextlib import closing
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from pipelines.console.executor import MetastoreExecutor
from pipelines.console.session import Session
from pipelines.driver.query import QueryDriver
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import deploy_script
from pipelines.reads.as_of import snapshots_of
from tests.support.chains import services_of
from tests.support.pipeline import settings_for


class Desk:
    """A SQL session, the CLI and one pipeline, all in this process. `@` stands for the pipeline's name."""

    def __init__(self, settings, name):
        self.settings, self.name, self.registry = settings, name, Registry(settings.metastore)
        executor = MetastoreExecutor(settings, self.registry, end=print, spark=lambda: pytest.fail("needs no Spark"))
        self.session = Session(executor)
        self.services, self.chains = {}, {}

    def result(self, text):
        return list(self.session.run(text.replace("@", self.name)))[-1][1]

    def rows(self, text):
        return sorted(self.result(text).rows)

    def cli(self, *words, code=0):
        done = CliRunner().invoke(app, [str(word).replace("@", self.name) for word in words], catch_exceptions=False)
        assert done.exit_code == code, done.output
        return done.stdout if code == 0 else done.output

    def deploy(self, text, suffix=""):
        execute(deploy_script(text.replace("@", self.name), self.name + suffix), self.settings)

    def run(self, pipeline=None, *, keep_servers=False, only=""):
        """Run each query to the end of its input, in the order of the file; or `only` one."""
        name = pipeline or self.name
        if name not in self.services:
            self.services[name] = services_of(self.settings, name)
            self.services[name].servers.launch()
        try:
            for query, stages in deployed_chains(self.registry.pipeline(name)).items():
                if only not in ("", query):
                    continue
                chain = self.chains[query] = QueryDriver([(each, None) for each in stages], self.services[name])
                chain.launch(until_end=True)
                assert chain.join(120)
                chain.close()
                if chain.error is not None:
                    raise chain.error
        finally:
            if not keep_servers:
                self.services.pop(name).servers.close()

    def run_with_points(self, spark=None):
        """Like `run`, and take each query's restore point at the stop."""
        with closing(StoreServers.of(self.name, self.settings.model_copy(update={"store_servers": 1}))) as servers:
            servers.launch()
            services = services_of(self.settings, self.name, spark)
            self.services[self.name] = replace(services, servers=servers, snapshots=snapshots_of(self.settings))
            self.run(keep_servers=True)
            servers.snapshot()
            for point in self.services.pop(self.name).stop_points.values():
                point.publish_last()


@pytest.fixture
def desk(tmp_path, kafka, unique, monkeypatch):
    settings = settings_for(tmp_path / "home", kafka)
    monkeypatch.setattr("ops.machine.environment.settings_now", lambda: settings)
    made = Desk(settings, unique)
    yield made
    for services in made.services.values():
        services.servers.close()
    made.registry.close()
