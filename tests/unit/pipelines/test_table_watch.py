"""When a driver reads the summaries of its tables."""

import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from pipelines.driver.table_watch import TableWatch
from pipelines.metastore.registry import Registry
from pipelines.metastore.table_summaries import read_summaries
from pipelines.tables.summary import SINK, TableSummary
from tests.support.waiting import await_

PIPELINE = SimpleNamespace(name="sales", deployed_at=1.0)


@pytest.fixture
def engine(tmp_path):
    with closing(Registry(f"sqlite:///{tmp_path}/metastore.db")) as registry:
        yield registry.engine


def next_commit(before):
    return {SINK: TableSummary(before[SINK].commit + 1 if before else 1, 0, columns=(("n", "int"),))}


def test_batches_wait_for_the_interval_but_a_backfill_and_the_end_do_not(engine):
    def unreadable(_before):
        raise OSError("no access")

    watch = TableWatch(engine, PIPELINE, 3600)
    watch.follow("broken", unreadable)
    watch.follow("cities", next_commit)
    for query in ("broken", "cities"):
        watch.changed(query, is_urgent=True)
    await_("the first summary", lambda: read_summaries(engine, PIPELINE))
    for _ in range(100):
        watch.changed("cities")
    watch.finish()
    assert {"cities": {SINK: TableSummary(2, 0, columns=(("n", "int"),))}} == read_summaries(engine, PIPELINE)
    assert {} == read_summaries(engine, SimpleNamespace(name="sales", deployed_at=2.0))


def test_a_slow_first_read_does_not_delay_the_next_past_a_minute(engine, monkeypatch):
    real, ahead, reads = time.monotonic, [0.0], []
    monkeypatch.setattr("pipelines.driver.table_watch.time", SimpleNamespace(monotonic=lambda: real() + ahead[0]))

    def slow_at_first(before):
        ahead[0] += 0 if before else 45
        reads.append(before)
        return next_commit(before)

    def has_read_again():
        ahead[0] += 1
        watch.changed("cities")
        return len(reads) > 1

    watch = TableWatch(engine, PIPELINE, 30)
    watch.follow("cities", slow_at_first)
    watch.changed("cities", is_urgent=True)
    await_("the first summary", lambda: read_summaries(engine, PIPELINE))
    await_("the second read", has_read_again, every_s=0.02)
    assert ahead[0] - 45 < 60
    watch.finish()
