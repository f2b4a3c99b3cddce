"""Pipelines of several queries that share Delta tables. Their drivers and their rewinds run in the test's JVM."""

import uuid
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import replace
from unittest.mock import patch

from ops.undo import rewind, scripts
from ops.undo.plan import Request
from pipelines.metastore.embedded import execute
from pipelines.metastore.standing_warnings import StandingWarnings
from pipelines.metastore.statement import Job, deploy_job
from pipelines.scripts.compiler.lineage import with_lineage
from pipelines.scripts.deployment.definition import SPARK, Script
from pipelines.scripts.deployment.lineage import records_of
from pipelines.undo.found import FoundQuery
from pipelines.undo.session import UndoSession
from tests.support.delivery.delta_reader import read_delta
from tests.support.script_driver import ScriptPipeline


class LakeJob(ScriptPipeline):
    """`queries` has, by name, a function that takes this job and gives a `DataStreamWriter`. They multiply by `factor`."""

    def __init__(self, lake, name, queries, **fields):
        super().__init__(lake.settings, name, **fields)
        self.lake, self.queries, self.factor = lake, queries, 1
        self.session = lake.session.newSession()
        self._planned = {}

    @property
    def row(self):
        return self.registry.pipeline(self.name)

    @property
    def warnings(self):
        return [each.text for each in StandingWarnings(self.registry.engine).of(self.row)]

    def record(self, query):
        return next(each for each in records_of(self.row) if each.name == query)

    def checkpoint(self, query):
        return self.lake.folder / "checkpoints" / self.name / query

    def numbers(self):
        """Its topic, with each value in the column `n`."""
        return self.read(self.session).selectExpr(f"bigint(id) * {self.factor} AS n")

    def stream(self, table, **options):
        return self.session.readStream.format("delta").load(self.lake.path(table), **options)

    def to(self, frame, table):
        return frame.writeStream.format("delta").option("path", self.lake.path(table))

    def writer(self, query):
        writer = self.queries[query](self).queryName(query)
        return writer.option("checkpointLocation", str(self.checkpoint(query))).trigger(availableNow=True)

    @contextmanager
    def driver(self, on_batch=lambda _done: None):
        with super().driver(on_batch) as launcher:
            run = launcher.run

            def remember(frame, planned, native):
                self._planned[planned.record.name] = frame, planned
                return run(frame, planned, native)

            with patch.object(launcher, "run", remember):
                yield launcher

    def run(self, *names):
        """In a new driver, let these queries, or else all, process their input one after the other."""
        with self.driver():
            for name in names or self.queries:
                self.writer(name).start().awaitTermination()

    def register(self, name):
        """Deploy a query without running it."""
        with self.driver() as launcher, patch.object(launcher, "_on_spark", side_effect=InterruptedError):
            try:
                self.writer(name).start()
            except InterruptedError:
                return

    def replace(self, *, factor, **fields):
        """Store a new revision with these fields of `Script`, as a deploy that has seen all queries would."""
        self.factor = factor
        script = replace(Script.from_json(self.row.script), code=uuid.uuid4().hex * 2, **fields)
        records = []
        for record in script.queries:
            frame, planned = self._planned[record.name]
            record = replace(record, seen_targets=(), locations=record.current)
            records.append(with_lineage(record, frame, planned.writer, self.settings, str, script))
        stages = tuple(stage for _, planned in self._planned.values() for stage in planned.stages)
        job = Job(replace(script, queries=tuple(records)).to_json(), stages)
        execute(deploy_job(self.name, job, replaces=True), self.settings)

    def found(self, query):
        record = self.record(query)
        checkpoint = str(self.checkpoint(query)) if record.engine == SPARK else None
        return FoundQuery(self.row, self.settings, record, self.session, *self._planned[query], checkpoint)

    def preview(self, **request):
        return rewind.preview(self.settings, self.registry, self.name, Request(**request))

    def rewind(self, **request):
        return rewind.rewind(self.settings, self.registry, self.name, Request(**request))


class _Process(UndoSession, nullcontext):
    def __init__(self, job):
        UndoSession.__init__(self, job.settings, job.registry, job.row, job.found)
        nullcontext.__init__(self, self)
        self.skipped, self.remains = [], []

    def start(self):
        pass


class Lakehouse:
    """Its tables are in `folder`, and its pipelines' names begin with `prefix`."""

    def __init__(self, settings, session, folder, prefix):
        self.settings = settings.model_copy(update={"snapshot_interval_s": 3600})
        self.session, self.folder, self._prefix = session, folder, prefix
        self._jobs, self._exits = {}, ExitStack()
        self._exits.enter_context(patch.object(scripts, "ScriptProcess", self._process))

    def _process(self, _settings, row, *_others):
        return _Process(self._jobs[row.name])

    def deploy(self, name, *, writes=None, reads=None, **queries):
        """`writes` and `reads` have the names of tables by query."""
        fields = {"written_tables": self.declared(writes or {}), "read_tables": self.declared(reads or {})}
        job = self._exits.enter_context(closing(LakeJob(self, f"{self._prefix}_{name}", queries, **fields)))
        self._jobs[job.name] = job
        return job

    def declared(self, tables):
        return {query: tuple(map(self.path, names.split())) for query, names in tables.items()}

    def path(self, table):
        return str(self.folder / table)

    def sql_name(self, table):
        return f"delta.`{self.path(table)}`"

    def create(self, table, columns, properties=""):
        self.session.sql(f"CREATE TABLE {self.sql_name(table)} ({columns}) USING delta {properties}")

    def rows(self, table, *columns):
        found = read_delta(self.path(table)).to_pylist()
        return sorted(tuple(row[name] for name in columns) if columns else row["n"] for row in found)

    def versions(self):
        """The files of all tables' logs."""
        return sorted(self.folder.glob("*/_delta_log/*.json"))

    def add_to(self, table, batch, session=None):
        """Add each `n` of the batch to the row of its last digit `k`, by MERGE. The table has both columns."""
        view = f"batch_{uuid.uuid4().hex}"
        batch.selectExpr("n % 10 AS k", "n").groupBy("k").sum("n").toDF("k", "n").createOrReplaceGlobalTempView(view)
        (session or batch.sparkSession).sql(
            f"MERGE INTO {self.sql_name(table)} t USING global_temp.{view} b ON t.k = b.k "
            "WHEN MATCHED THEN UPDATE SET n = t.n + b.n WHEN NOT MATCHED THEN INSERT *"
        )

    def close(self):
        self._exits.close()
