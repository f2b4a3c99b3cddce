"""A query with state from a Delta table, which therefore runs on Spark. The driver's launcher starts it."""

from contextlib import contextmanager

import pyarrow as pa
from deltalake import write_deltalake
from pyspark.sql import functions as F

from pipelines.metastore.checkpoint_uses import Cause
from pipelines.metastore.embedded import set_desired_state
from pipelines.metastore.registry import RUNNING
from pipelines.spark.hadoop import Folder
from pipelines.spark.scala import sql_object
from statestore import failpoints
from tests.support.spark_rewinds import QUERY, SparkJob

STORE = "spark.sql.streaming.stateStore."
_ROCKSDB = {f"{STORE}providerClass": "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"}
PROVIDERS = {
    "default": {},
    "rocksdb": _ROCKSDB,
    "changelog": {**_ROCKSDB, f"{STORE}rocksdb.changelogCheckpointing.enabled": "true"},
}
# A row this late closes every other window.
FAR_S = 100_000


def deduplication(rows):
    return rows.dropDuplicates(["k", "t"]).select("k", "s", "n")


def window(rows):
    sums = rows.groupBy(F.window("t", "100 seconds"), "k").agg(F.sum("n").alias("n"))
    return sums.select("k", F.unix_seconds("window.start").alias("s"), "n")


def join(rows):
    left, right = rows.where("s % 20 = 0").alias("l"), rows.where("s % 20 = 10").alias("r")
    pairs = left.join(right, F.expr("l.k = r.k AND r.t BETWEEN l.t AND l.t + INTERVAL 60 SECONDS"))
    return pairs.select("l.k", "l.s", (F.col("l.n") + F.col("r.n")).alias("n"))


KINDS = {each.__name__: each for each in (deduplication, window, join)}


class StateJob(SparkJob):
    """`compute` gets rows with a key `k`, a number `n`, and a time both in seconds `s` and as the watermark's `t`."""

    def __init__(self, settings, name, session, folder, compute, provider="default", sink="delta", **changes):
        super().__init__(settings.model_copy(update={"snapshot_interval_s": 0, **changes}), name, session, folder, sink)
        self.compute, self.table, self.options = compute, str(folder / "source"), {}
        for option, value in {**PROVIDERS[provider], "spark.sql.shuffle.partitions": 2}.items():
            session.conf.set(option, value)
        self.desire(RUNNING)

    def desire(self, *states, cause=Cause.COMMAND):
        for state in states:
            set_desired_state(self.name, state, self.settings, self.registry, cause=cause)

    def append(self, *seconds):
        """One commit, with a row for each of three keys at each of these times."""
        rows = [{"k": k, "s": s, "n": s + k} for s in seconds for k in range(3)]
        write_deltalake(self.table, pa.Table.from_pylist(rows), mode="append")

    def _computed(self, reader, expression):
        rows = reader.format("delta").load(self.table, **self.options).selectExpr("k", "s", f"{expression} AS n")
        return self.compute(
            rows.withColumn("t", F.timestamp_seconds(F.col("s") + 1000)).withWatermark("t", "200 seconds")
        )

    def writer(self, expression="n"):
        writer = self._computed(self.session.readStream, expression).writeStream.queryName(QUERY)
        writer.option("checkpointLocation", str(self.checkpoint))
        if callable(self.sink):
            return writer.foreachBatch(self.sink)
        return writer.format(self.sink).option("path", str(self.output))

    @contextmanager
    def running(self, expression="n", **trigger):
        try:
            with super().running(expression, **trigger) as query:
                yield query
        finally:
            self._close_stores()

    def run(self, expression="n"):
        super().run(expression)

    def run_on_stock_spark(self):
        self.writer().trigger(availableNow=True).start().awaitTermination()
        self._close_stores()

    def _close_stores(self):
        """As the end of a driver's JVM does."""
        sql_object("execution.streaming.state.StateStore").stop()

    def use_code(self, expression="n"):
        """Make a rewind find the query as it is now."""
        self._started = self._computed(self.session.readStream, expression), self._started[1]

    @property
    def files(self):
        return Folder(self.session, str(self.checkpoint))

    def rows(self):
        return _sorted(self.session.read.format(self.sink).load(str(self.output)))

    def right_rows(self):
        """Those of the same computation as a batch query."""
        return _sorted(self._computed(self.session.read, "n"))


def _sorted(frame):
    return sorted(tuple(row) for row in frame.where(f"s < {FAR_S}").collect())


def undo_a_bad_revision(job, kill_at=None):
    """The bad rows share keys, windows and pairs with the rows before and after them. With `kill_at`, each step is killed."""
    job.append(0, 10, 20)
    job.run()
    job.replace()
    job.append(20, 30, 40)
    job.run("n * 1000")
    job.append(40, 50, 60)
    job.use_code()
    point = job.points.newest(before_revision=2)
    before = max(map(int, filter(str.isdigit, job.files.names("offsets"))))
    job.check(point)
    rename, _, moved, undone = failpoints.SPARK_REWIND_POINTS
    deleted, in_restore = failpoints.SPARK_STATE_RESTORE_POINTS
    steps = [(rename, 0), (deleted, 0), (in_restore, 0), (rename, 0), (rename, 1), (rename, 1), (moved, 0), (undone, 0)]
    for step, passes in steps if kill_at else ():
        kill_at(step, lambda: job.rewind(point), passes)
    assert job.rewind(point).as_batch > before
    job.append(FAR_S)
    job.run_on_stock_spark()
    assert len(right := job.right_rows()) >= 3
    assert right == (rows := job.rows()), (right, rows)
