"""Progress reports through an outage of PostgreSQL."""

import threading
from contextlib import closing
from functools import partial

from pipelines.driver.batch_reports import BatchDone, batch_writer
from pipelines.driver.reporter import ReportQueue
from pipelines.metastore.registry import Registry
from tests.support.databases import Postgres


def test_each_batch_is_counted_once_after_an_outage():
    writers = [batch_writer("p", 0.0, BatchDone("q", n, 10, 0, 0, 0, 0.1, 0.1, 0, 0, 0, {})) for n in range(20)]
    tried = threading.Event()

    def attempt(write):
        try:
            write(registry)
        finally:
            tried.set()

    with closing(Postgres()) as server:
        registry = Registry(server.url.replace("postgresql:", "postgresql+psycopg2:"))
        # The first report is repeated, as after a commit whose reply was lost.
        writers[0](registry)
        server.stop()
        reports = ReportQueue("p")
        for write in writers:
            reports.put(partial(attempt, write))
        assert tried.wait(60)
        server.start()
        reports.close(60)
        assert (200, list(range(20))) == (registry.records("p"), [row.batch for row in registry.batches()])
        registry.close()
