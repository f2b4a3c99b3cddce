"""Runs a query on Spark with the driver's launcher, and rewinds it in the test's JVM."""

import uuid
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

from pipelines.metastore.embedded import execute
from pipelines.metastore.statement import Job, deploy_job
from pipelines.scripts.deployment.definition import Script
from pipelines.undo.found import FoundQuery
from pipelines.undo.on_spark import SparkRewind
from pipelines.undo.points import spark_point_store
from pipelines.undo.session import UndoSession
from pipelines.undo.sinks import check_marked, restore_marked
from tests.support.script_driver import ScriptPipeline

QUERY = "numbers"


def without_last_point():
    """Within the block, a run ends as if its driver were killed before its next point."""
    return patch("pipelines.script_runtime.queries.spark_points.SparkPoints.close")


class SparkJob(ScriptPipeline):
    """One query, which computes `n` from the `id` of its `source`. `sink` is a format or a `foreachBatch` function."""

    def __init__(self, settings, name, session, folder, sink):
        super().__init__(settings, name)
        self.session, self.sink = session, sink
        self.checkpoint, self.output = folder / "checkpoint", folder / "output"
        self.source = lambda: self.read(session)
        self.other_columns = []
        self._started = None, None

    @property
    def row(self):
        return self.registry.pipeline(self.name)

    @property
    def points(self):
        return spark_point_store(self.row, QUERY, self.settings)

    def writer(self, expression="int(id)"):
        writer = self.source().selectExpr(f"{expression} AS n", *self.other_columns).writeStream.queryName(QUERY)
        if self.checkpoint is not None:
            writer.option("checkpointLocation", str(self.checkpoint))
        if callable(self.sink):
            return writer.foreachBatch(self.sink)
        return writer.format(self.sink).option("path", str(self.output))

    @contextmanager
    def running(self, expression="int(id)", **trigger):
        with self.driver() as launcher, patch.object(launcher, "run", wraps=launcher.run) as run:
            launcher.backfills.is_requested = lambda _query: True
            writer = self.writer(expression)
            query = (writer.trigger(**trigger) if trigger else writer).start()
            self._started = run.call_args.args[:2]
            self.taker = launcher.spark_points.get(QUERY)
            yield query

    def run(self, expression="int(id)"):
        """Process the available input in a new driver."""
        with self.running(expression, availableNow=True) as query:
            query.awaitTermination()

    def replace(self, **fields):
        """Store a new revision, with these fields in the query's record."""
        script = Script.from_json(self.row.script)
        script = replace(script, code=uuid.uuid4().hex * 2, queries=(replace(script.queries[0], **fields),))
        execute(deploy_job(self.name, Job(script.to_json(), ()), replaces=True), self.settings)

    def found(self, _query=QUERY):
        (record,) = Script.from_json(self.row.script).queries
        return FoundQuery(self.row, self.settings, record, self.session, *self._started, str(self.checkpoint))

    def forget_frame(self):
        """Make a rewind treat the query as one that the script starts only after its first wait."""
        self._started = None, None

    def restore(self, *, removes_rows=True):
        return SparkRewind(self.row, QUERY, self.settings, self.registry, removes_rows=removes_rows, found=self.found())

    def check(self, point):
        if point.sink:
            assert check_marked(self.found(), point.sink)
        return self.restore().check(point)

    def rewind(self, point, rewind_id="first"):
        if point.sink:
            restore_marked(self.found(), point.sink, rewind_id)
        return self.restore().apply(point, UndoSession(self.settings, self.registry, self.row, self.found))

    def numbers(self):
        return sorted(row.n for row in self.session.read.format(self.sink).load(str(self.output)).collect())
