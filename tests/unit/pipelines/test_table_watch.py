"""When a driver reads the summaries of its tables."""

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
