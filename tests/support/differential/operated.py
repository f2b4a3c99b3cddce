"""A job that is run, broken and changed, on stock Spark or on Rollforward, in the test's process and on its JVM.

A version of the job is a function from the topic's values, in the column `v`, to the result. A kill is an exception that
nothing catches.
"""

import json
import shutil
import uuid
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote, urlparse

import pyarrow.parquet as pq
import pytest
from pyspark.errors import StreamingQueryException

from ops.actions.replace import current_body
from pipelines.delivery.hadoop import Folder
from pipelines.metastore.embedded import execute
from pipelines.metastore.pipeline_body import stages_of
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.plan.replacement import by_query
from pipelines.script_runtime.hosting.intercept import intercept_queries
from pipelines.script_runtime.queries.launcher import Launcher
from pipelines.script_runtime.queries.live import Queries
from pipelines.script_runtime.queries.old_rows import discard_old_rows, require_recomputable
from pipelines.script_runtime.queries.unfinished import codes_in_use
from pipelines.scripts.compiler.planner import Planner
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.variables import Secrets
from statestore import failpoints
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from tests.support.chains import Killed, services_of
from tests.support.script_driver import placed_as_in_0_4

AFTER_WRITE = "delivery.written"
_WAIT_S = 120


class OnSpark:
    """`sink` is "parquet" or "json", partitioned by the column `part`; "callback", which skips a known batch; or "kafka"."""

    def __init__(self, session, settings, topic, folder, sink="parquet", mode="append", start="earliest"):
        self.session, self.settings, self.topic = session, settings, topic
        self.sink, self.mode, self.start = sink, mode, start
        self.name = f"{topic}_{folder.name}"
        self.out, self.checkpoint = folder / "out", folder / "checkpoint"
        self.version, self.query_name = None, "q"
        self._kafka = {"kafka.bootstrap.servers": settings.bootstrap_servers}
        if sink == "kafka":
            Admin(settings.kafka_config()).create(self.name, partitions=1, settings={})

    def deploy(self, version):
        self.version = version

    def _writer(self, version, callback=None):
        source = self.session.readStream.format("kafka")
        records = source.load(**self._kafka, subscribe=self.topic, startingOffsets=self.start)
        result = version(records.selectExpr("string(value) AS v"))
        if callback or self.sink == "callback":
            writer = result.writeStream.foreachBatch(callback or self._save)
        elif self.sink == "kafka":
            writer = result.selectExpr("to_json(struct(*)) AS value").writeStream.format("kafka")
            writer = writer.options(**self._kafka, topic=self.name)
        else:
            writer = result.writeStream.format(self.sink).option("path", str(self.out)).partitionBy("part")
        writer = writer.queryName(self.query_name).outputMode(self.mode)
        return writer.option("checkpointLocation", str(self.checkpoint))

    def _save(self, frame, batch_id):
        lines = [json.dumps({**row.asDict(), "batch": batch_id}, default=str) for row in frame.collect()]
        file = self.out / "part=a" / f"{batch_id}.json"
        file.parent.mkdir(parents=True, exist_ok=True)
        if not file.exists():
            file.write_text("\n".join(lines))

    def run(self):
        query = self._writer(self.version).start()
        try:
            query.processAllAvailable()
        finally:
            query.stop()

    def run_killed(self, point):
        """Leave the next batch uncommitted, before or after the sink has it."""
        if point == AFTER_WRITE:
            assert self._writer(self.version).trigger(once=True).start().awaitTermination(_WAIT_S)
            commits = Folder(self.session, str(self.checkpoint / "commits"))
            commits.delete(max(commits.names(""), key=int))
        else:
            with pytest.raises(StreamingQueryException, match="ZeroDivisionError"):
                self._writer(self.version, lambda *_: 1 / 0).start().awaitTermination(_WAIT_S)

    @contextmanager
    def broken_sink(self):
        """A plain file takes the place of the folder of the partition `a`."""
        folder, aside = self.out / "part=a", self.out.with_name("aside")
        folder.mkdir(parents=True, exist_ok=True)
        folder.rename(aside)
        folder.touch()
        try:
            yield
        finally:
            folder.unlink()
            aside.rename(folder)

    def delete(self, *folders):
        for name in folders:
            shutil.rmtree(getattr(self, name), ignore_errors=True)

    def rows(self):
        """The committed rows, each with the columns of its own file."""
        if self.sink == "kafka":
            chunks = Reader(self.settings.kafka_config()).read(self.name, 0, start=0)
            return [json.loads(record.value) for chunk in chunks for record in chunk]
        files = self.out.glob("*/*.json")
        if self.sink != "callback":
            lines = (
                line for log in self.out.glob("_spark_metadata/[0-9]*") for line in log.read_text().splitlines()[1:]
            )
            files = {Path(unquote(urlparse(json.loads(line)["path"]).path)) for line in lines}
        return [{"part": file.parent.name.removeprefix("part="), **row} for file in files for row in _read(file)]

    def counted_rows(self):
        return Counter(map(repr, self.rows()))

    def close(self):
        pass


def _read(file):
    if file.suffix == ".parquet":
        return pq.ParquetFile(file).read().to_pylist()
    return map(json.loads, file.read_text().splitlines())


class OnRollforward(OnSpark):
    """Takes the steps of `deploy --replace` and of a driver's start. Its store server outlives them, as in a pool."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.registry = Registry(self.settings.metastore)
        self._services = None
        self._exits = ExitStack()

    def _definition(self):
        return self.registry.pipeline(self.name), current_body(self.settings, self.registry, self.name)

    def deploy(self, version, *, on_engine=True):
        """A new query without state gets `on_engine` as it did in release 0.4."""
        script = Script("job.py", uuid.uuid4().hex * 2, tasks=2)
        stored, keep, replaces = {}, frozenset(), self.version is not None
        if replaces:
            row, body = self._definition()
            script = replace(script, queries=Script.from_json(row.script).queries)
            stored, keep = by_query(stages_of(row.queries)), frozenset(codes_in_use(row, body, self.settings))
            require_recomputable(row, body, self.settings, is_running=False)
        planner = Planner(self.name, script, stored, self.settings, Secrets(), replaces=replaces)
        with (
            placed_as_in_0_4() if on_engine and not replaces else nullcontext(),
            intercept_queries(Queries(), lambda frame, writer, _: planner.plan(frame, writer, Queries()), id),
        ):
            planned = self._writer(version).start()
        assert on_engine == bool(planned.stages), planned.record.reason
        job = Job(replace(script, queries=(planned.record,)).to_json(), planned.stages, "", keep)
        execute(deploy_job(self.name, job, replaces=replaces), self.settings)
        self.version = version

    def prepare(self):
        """What a driver does before it runs the script."""
        if self._services is None:
            self._services = services_of(self.settings, self.name)
            self._exits.enter_context(closing(self._services.servers)).launch()
        discard_old_rows(
            *self._definition(), self.settings.model_copy(update={"state_dir": self.settings.home / "driver"})
        )

    def run(self):
        self.prepare()
        row, queries = self.registry.pipeline(self.name), Queries()
        arguments = (self.registry, self._services, queries, Secrets(), [], lambda _done: None)
        launcher = Launcher(row, Script.from_json(row.script), *arguments, ignores_intervals=False)
        try:
            with intercept_queries(queries, launcher.start, id):
                assert self._writer(self.version).trigger(availableNow=True).start().awaitTermination(_WAIT_S)
        except StreamingQueryException:
            if isinstance(queries.all()[self.query_name].failure, Killed):
                raise Killed from None
            raise
        finally:
            queries.stop_all()
            launcher.writes.close(_WAIT_S)

    def run_killed(self, point):
        failpoints.arm(Path(failpoints.FOLDER), point)
        with pytest.raises(Killed):
            self.run()

    def stop(self):
        self._exits.close()
        self._services = None

    def close(self):
        self.stop()
        self.registry.close()
