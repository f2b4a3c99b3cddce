"""Runs queries on Spark as a driver does, and shows their lag and their parents in Dagster."""

import threading
from contextlib import contextmanager

from ops.dagster.catalogue import pipeline_assets
from ops.dagster.deployed import deployed
from pipelines.driver.batch_reports import batch_writer
from pipelines.reads.backlog import BacklogReader
from tests.support.script_driver import ScriptPipeline
from tests.support.waiting import await_

_IDLE_REPORTS = "spark.sql.streaming.noDataProgressEventInterval"


class TableChain(ScriptPipeline):
    """`hang` is a `foreachBatch` function that needs one release of `batches` for each call."""

    @contextmanager
    def running(self, session):
        row = self.registry.pipeline(self.name)
        self.batches = threading.Semaphore(0)
        session.conf.set(_IDLE_REPORTS, "200ms")
        with self.driver(lambda done: batch_writer(self.name, row.deployed_at, done)(self.registry)) as launcher:
            self._lags = launcher.lags
            try:
                yield
            finally:
                self.batches.release(100)
                session.conf.unset(_IDLE_REPORTS)

    def hang(self, _frame, _batch_id):
        self.batches.acquire()

    def await_lag(self, query, expected):
        """Wait until the status and the driver's metric both have this lag."""
        reader = BacklogReader(self.settings.kafka_config(), self.registry)

        def lags():
            self._lags.record(query)
            parts = self._lags.measure(query)
            stored = reader.backlogs(self.registry.pipeline(self.name), {})[query]
            return stored, sum(parts.values()) if parts else None

        def is_reached():
            stored, metric = lags()
            return expected == stored.offsets == metric

        await_(f"a lag of {expected}", is_reached, 90, tail=lambda: str(lags()), every_s=0.3)

    def parents(self, query):
        specs = pipeline_assets([deployed(self.registry.pipeline(self.name))])
        (spec,) = (each for each in specs if each.key.path == [self.name, query])
        return {each.asset_key.path[-1] for each in spec.deps} - {"job"}


def writer_of(frame, name):
    return frame.writeStream.queryName(name).trigger(processingTime="300 milliseconds")


def require_chained(chain, session, write, read):
    """`write` starts a writer of the topic. The stream from `read` must follow it, and fall behind while it hangs."""
    with chain.running(session):
        chain.send("a")
        write(writer_of(chain.read(session), "bronze")).processAllAvailable()
        writer_of(read(), "silver").foreachBatch(chain.hang).start()
        await_("the lineage", lambda: chain.parents("silver"), tail=lambda: str(chain.registry.pipeline(chain.name)))
        assert [{chain.name}, {"bronze"}] == [chain.parents("bronze"), chain.parents("silver")]
        chain.await_lag("silver", None)
        chain.batches.release()
        chain.await_lag("silver", 0)
        for lag in (1, 2):
            chain.send("b")
            chain.await_lag("silver", lag)
        chain.batches.release(2)
        chain.await_lag("silver", 0)
