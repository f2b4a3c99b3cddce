"""The script of the peer `spark`, unchanged, deployed on Rollforward."""

from functools import cached_property
from importlib.metadata import version

from ops.scripts.deploy import deploy_script
from pipelines.config import names
from pipelines.metastore.registry import Registry
from pipelines.scripts.definition import ROLLFORWARD, Request
from tests.benchmarks.systems.base import NotPossible
from tests.benchmarks.systems.spark import PROGRAM, Spark
from tests.support.pipeline import PipelineUnderTest, settings_for


class RollforwardScript(Spark):
    """It gets the same arguments, and so the same trigger and the same limit on a batch."""

    name = "rollforward-script"
    guarantee = "exactly-once"

    @classmethod
    def version(cls):
        return version("rollforward")

    @cached_property
    def _settings(self):
        found = self.broker.found
        return settings_for(
            self.folder, self.broker.bootstrap, java_home=found.java_home, class_archive=found.class_archive
        )

    def prepare(self):
        super().prepare()
        variables = {"CONNECTOR_JARS": self._connector, "COMMIT_INTERVAL_MS": str(self.interval_ms)}
        request = Request(self.run, PROGRAM, tuple(self.arguments()), variables=variables)
        registry = Registry(self._settings.metastore)
        try:
            queries = deploy_script(request, self._settings, registry).script.queries
        finally:
            registry.close()
        for query in queries:
            if query.engine != ROLLFORWARD:
                raise NotPossible(f"it would run on Spark, because {query.reason}")
        self._queries = [query.name for query in queries]
        self.pipeline = PipelineUnderTest(self._settings, self.run, None)

    def start(self):
        self.process = self.pipeline.start()

    @property
    def log(self):
        return self.pipeline.log

    def groups(self):
        return [names.group(self.run, query) for query in self._queries]

    def committed(self):
        """A batch is reported when its last stage has finished it, which for Parquet is after the source's commit."""
        newest = self.pipeline.registry.newest_batches(self.run)
        done = [sum(end for _, end in batch.offsets.values()) for batch in newest]
        return min(done) if len(done) == len(self._queries) else 0

    def kill(self):
        if self.process is not None and self.process.poll() is None:
            self.pipeline.kill_driver()

    def close(self):
        super().close()
        if "pipeline" in self.__dict__:
            self.pipeline.close()
