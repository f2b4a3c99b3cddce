"""A job that is run, broken and changed, on stock Spark or on Rollforward, in the test's process and on its JVM.

A version of the job is a function from the topic's values, in the column `v`, to the result. A kill is an exception that
nothing catches.
"""

import json
import os
import shutil
import tempfile
import uuid
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch
from urllib.parse import unquote, urlparse

import pyarrow.parquet as pq
import pytest
from pyspark.errors import StreamingQueryException

from ops.actions.drop import delete_folders
from ops.actions.replace import current_body
from ops.scripts.deploy import register_script
from ops.scripts.spark_state import import_state
from pipelines.admin.export_point import export_point
from pipelines.admin.replay import replay
from pipelines.admin.stages import abort_open
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.driver.services import Services
from pipelines.metastore.deploy import deployed_stages, log_of
from pipelines.metastore.embedded import execute
from pipelines.metastore.pipeline_body import all_entries, stages_of
from pipelines.metastore.recomputes import DONE, Recomputes
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import drop_pipeline
from pipelines.plan.replacement import by_query
from pipelines.reads.as_of import point_store, snapshots_of
from pipelines.reads.dead_letters import read_letters
from pipelines.script_runtime.exporter import Exporter, ExportRequest
from pipelines.script_runtime.hosting.intercept import intercept_queries
from pipelines.script_runtime.queries.launcher import Launcher
from pipelines.script_runtime.queries.live import Queries
from pipelines.script_runtime.queries.old_rows import discard_old_rows
from pipelines.scripts.compiler.planner import Planner
from pipelines.scripts.deployment.bundle import MAIN, Bundle
from pipelines.scripts.deployment.definition import STATE, Inspection, Request, Script
from pipelines.scripts.deployment.variables import Secrets
from pipelines.scripts.spark_state.exportable import why_not_exportable
from pipelines.scripts.spark_state.script import Importing, ScriptImport
from pipelines.spark.hadoop import Folder
from pipelines.spark.session import SparkStart
from pipelines.undo.on_engine import EngineRewind
from statestore import failpoints
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from tests.support.chains import Killed
from tests.support.script_driver import placed_as_in_0_4
from tests.support.waiting import await_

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
        self.variables = {"JOB_VERSION": "first"}
        self._kafka = {"kafka.bootstrap.servers": settings.bootstrap_servers}
        if sink == "kafka":
            Admin(settings.kafka_config()).create(self.name, partitions=1, settings={})

    def deploy(self, version, *, same_code=False):
        self.version = version

    def change_variable(self, version):
        """The next run builds this version, without a deploy."""
        self.version, self.variables = version, {"JOB_VERSION": uuid.uuid4().hex}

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

    def broken_sink(self):
        return _broken(self.out / "part=a", self.out.with_name("aside"))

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

    def _last_commit(self):
        return max((int(file.name) for file in self.checkpoint.glob("commits/[0-9]*")), default=-1)

    def discard_uncommitted_state(self):
        """The session's checkpoint file manager does not overwrite, so a retry would keep its failed attempt's state."""
        name = f"{self._last_commit() + 2}.delta"
        for file in [*self.checkpoint.rglob(name), *self.checkpoint.rglob(f".{name}.crc")]:
            file.unlink()

    def committed_offsets(self):
        """The end of the last committed batch in Spark's checkpoint, by partition."""
        if (batch := self._last_commit()) < 0:
            return {}
        ends = json.loads((self.checkpoint / "offsets" / str(batch)).read_text().splitlines()[-1])
        return {int(partition): end for partition, end in ends[self.topic].items()}

    def counted_rows(self):
        return Counter(map(repr, self.rows()))

    def close(self):
        pass


@contextmanager
def _broken(folder, aside):
    """A plain file takes the place of the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    folder.rename(aside)
    folder.touch()
    try:
        yield
    finally:
        folder.unlink()
        aside.rename(folder)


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
        self._text = ""
        self._exits = ExitStack()

    def _definition(self):
        return self.registry.pipeline(self.name), current_body(self.settings, self.registry, self.name)

    def stages(self):
        """Empty if the query runs on Spark's checkpoint."""
        return deployed_stages(self.registry.pipeline(self.name))

    def _planned(self, planner, version):
        """The query's frame and plan."""
        with intercept_queries(Queries(), lambda frame, writer, _: (frame, planner.plan(frame, writer, Queries())), id):
            return self._writer(version).start()

    def deploy(self, version, *, same_code=False, as_in_0_4=False, start_from="", fresh=False):
        """With `same_code`, only a variable makes this version differ. Release 0.4 put more queries on the engine."""
        if same_code:
            self.change_variable(version)
        before = self.registry.find(self.name)
        if not same_code:
            self._text = f"# {uuid.uuid4()}"
        bundle = Bundle({MAIN: self._text.encode()}, (), "job.py", "/", {})
        script = Script("job.py", bundle.fingerprint, variables=tuple(self.variables), tasks=2, start_from=start_from)
        stored, replaces, imports = {}, before is not None, start_from == STATE
        if replaces:
            deployed = Script.from_json(before.script)
            script = deployed if same_code else replace(deployed, code=script.code)
            stored = by_query(stages_of(all_entries(self._definition()[1])))
        request = Request(self.name, Path(script.file), start_from=start_from, replaces=replaces)
        planner = Planner(
            self.name,
            script,
            stored,
            self.settings,
            Secrets(),
            replaces=replaces,
            imports=imports,
            fresh=[self.query_name] if fresh else [],
        )
        with placed_as_in_0_4() if as_in_0_4 else nullcontext():
            frame, planned = self._planned(planner, version)
        assert planned.stages or not as_in_0_4, planned.record.reason
        with tempfile.TemporaryFile() as spool:
            importer = ScriptImport(request, self.settings, None, stored, Importing(spool=spool))
            importer.add(script, frame, planned)
            script = replace(script, queries=(planned.record,))
            archive = bundle.packed()
            found = Inspection(
                script, planned.stages, archive, self.variables, (), imports=importer.run(script_sets_tz=True)
            )
            row = register_script(request, found, before, self.settings, self.registry, None).row
            if imports:
                import_state(self.settings, self.registry, row, found, spool, print)
        self.version = version

    def remove_query(self):
        """Deploy code that does not start the query."""
        before = self.registry.pipeline(self.name)
        bundle = Bundle({MAIN: f"# {uuid.uuid4()}".encode()}, (), "job.py", "/", {})
        script = replace(Script.from_json(before.script), code=bundle.fingerprint, queries=())
        found = Inspection(script, (), bundle.packed(), self.variables, ())
        request = Request(self.name, Path(script.file), replaces=True)
        register_script(request, found, before, self.settings, self.registry, None)

    def drop(self):
        self.stop()
        execute(drop_pipeline(self.name), self.settings)
        delete_folders(self.settings, self.name)

    def export(self):
        """Export the query to its own checkpoint location."""
        point = export_point(self.stages(), self.settings)
        row = self.registry.pipeline(self.name)
        exporter = Exporter(ExportRequest(row, self.settings, self.query_name, point, str(self.checkpoint)), print)
        self.delete("checkpoint")
        exporter._export(*self._planned(exporter.idle.planner, self.version))

    def export_obstacle(self):
        """What a deploy of the present version predicts."""
        row = self.registry.pipeline(self.name)
        stored = by_query(stages_of(row.queries))
        planner = Planner(self.name, Script.from_json(row.script), stored, self.settings, Secrets())
        frame, planned = self._planned(planner, self.version)
        return why_not_exportable(frame.sparkSession, planned.compiled, planned.writer)

    def letters(self):
        """What `dead-letters --export --all` writes."""
        return list(read_letters(self.registry.pipeline(self.name), self.settings.kafka_config()))

    def replay(self, letters, correct=str):
        """Returns how many of the letters were queued."""
        corrections = {each["offset"]: each | {"value": correct(each["value"])} for each in letters}
        return replay(self.registry.pipeline(self.name), corrections, self.settings).queries.total()

    def snapshot(self):
        self._services.servers.snapshot()

    def run_to_point(self):
        """Run, and return the restore point that a driver takes at its stop."""
        self.prepare()
        revision = self.registry.pipeline(self.name).revision
        self._services = replace(self._services, snapshots=snapshots_of(self.settings), revision=revision)
        self.run()
        self.snapshot()
        self._services.stop_points[self.query_name].publish_last()
        return point_store(self.stages()[0], self.settings).newest()

    def restore(self, point):
        """Take the query back, and leave its sink as it is."""
        self.stop()
        abort_open(self.stages(), self.settings)
        query = EngineRewind(self.stages(), self.settings, self.registry, removes_rows=False)
        query.check(point)
        query.apply(point)

    def broken_storage(self):
        return _broken(self.settings.home / "snapshots", self.settings.home / "aside")

    def hasten_compaction(self):
        for each in self.stages():
            eager = {"segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
            Admin(self.settings.kafka_config()).configure(each.batches_topic, eager)

    def await_compaction(self):
        """Returns whether a task of the first stage has lost commit records."""
        first = self.stages()[0]

        def commits():
            return [log_of(first, self.settings).positions(task) for task in range(first.stage.tasks)]

        # The cleaner skips the active segment.
        await_("compaction", lambda: all(len(each) <= 2 for each in commits()))
        return any(not commit.follows for each in commits() for commit in each)

    def prepare(self):
        """What a driver does before it runs the script."""
        if self._services is None:
            servers = StoreServers.of(self.name, self.settings.model_copy(update={"store_servers": 1}))
            self._services = Services(self.settings, servers, SparkStart(lambda: self.session))
            self._exits.enter_context(closing(servers)).launch()
        discard_old_rows(
            *self._definition(), self.settings.model_copy(update={"state_dir": self.settings.home / "driver"})
        )

    @contextmanager
    def _driver(self):
        with patch.dict(os.environ, self.variables):
            self.prepare()
            yield from self._launching()

    def _launching(self):
        row, queries = self.registry.pipeline(self.name), Queries()
        arguments = (self.registry, self._services, queries, Secrets(), [], lambda _done: None)
        launcher = Launcher(row, Script.from_json(row.script), *arguments, ignores_intervals=False)
        try:
            with intercept_queries(queries, launcher.start, id):
                yield launcher
        except StreamingQueryException:
            if self.stages() and isinstance(queries.all()[self.query_name].failure, Killed):
                raise Killed from None
            raise
        finally:
            queries.stop_all()
            launcher.writes.close(_WAIT_S)
            launcher.checkpoints.close(_WAIT_S)

    def run(self):
        with self._driver():
            assert self._writer(self.version).trigger(availableNow=True).start().awaitTermination(_WAIT_S)

    def run_killed(self, point):
        if self.stages():
            failpoints.arm(Path(failpoints.FOLDER), point)
            with pytest.raises(Killed):
                self.run()
        else:
            with self._driver():
                super().run_killed(point)

    def backfill(self, from_ms, to_ms):
        requests = Recomputes(self.registry.engine)
        asked = requests.ask(self.name, self.query_name, from_ms=from_ms, to_ms=to_ms, dry_run=False)
        with self._driver() as launcher:
            launcher.backfills.is_requested = lambda _query: True
            self._writer(self.version).start()
            await_("the backfill", lambda: requests.get(asked).finished_at)
        assert DONE == requests.get(asked).state, requests.get(asked).error

    def stop(self):
        self._exits.close()
        self._services = None

    def close(self):
        self.stop()
        self.registry.close()
