"""Progress reports through outages and errors of the database."""

import sqlite3
import threading
from contextlib import closing
from functools import partial

from sqlalchemy import create_engine, text
from structlog.testing import capture_logs

from pipelines.driver.batch_reports import BatchDone, batch_writer
from pipelines.driver.reporter import ReportQueue
from pipelines.metastore.database import execute_alone
from pipelines.metastore.registry import Registry
from tests.support.databases import Postgres
from tests.support.waiting import await_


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


def test_a_report_that_can_never_be_written_is_logged_and_blocks_no_other(tmp_path):
    written = threading.Event()
    with closing(Postgres()) as server, capture_logs() as logged:
        # Both raise `OperationalError`, as an outage does.
        statements = {
            f"sqlite:///{tmp_path / 'db'}": "DELETE FROM missing",
            server.url.replace("postgresql:", "postgresql+psycopg2:"): "SELECT repeat('x', 2000000000)",
        }
        reports = ReportQueue("p")
        for url, statement in statements.items():
            reports.put(partial(execute_alone, create_engine(url), text(statement)))
        reports.put(written.set)
        reports.close(30)
    assert written.is_set()
    first, second = (line["error"] for line in logged)
    assert "no such table" in first and "ProgramLimitExceeded" in second


def test_a_report_waits_for_a_locked_file_and_says_so(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path / 'db'}", connect_args={"timeout": 0})
    with closing(sqlite3.connect(tmp_path / "db")) as other, capture_logs() as logged:
        other.execute("BEGIN EXCLUSIVE")
        reports = ReportQueue("p")
        reports.put(partial(execute_alone, engine, text("CREATE TABLE reports AS SELECT 7")))
        assert "locked" in await_("the warning", lambda: logged)[0]["error"]
        other.commit()
        reports.close(60)
        assert [(7,)] == other.execute("SELECT * FROM reports").fetchall()
