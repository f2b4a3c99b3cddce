"""The record count that `status` shows: every input record of the current deployment, once."""

from contextlib import closing

import pytest
from sqlalchemy import text

from ops.drivers import control
from pipelines.metastore import registry as registry_module
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import Registry
from tests.support.batches import batch_row
from tests.support.metastore import LocalLog

FIRST, SECOND = 1_700_000_000.123456, 1_700_000_100.654321


@pytest.fixture
def registry(url):
    with closing(Registry(url)) as opened:
        deploy(opened, FIRST)
        yield opened


def deploy(registry, at):
    LocalLog(registry.engine).change(put(PIPELINE, "p", {"sql": "", "sources": [], "queries": [], "deployed_at": at}))


def shown(registry):
    status = control.status(registry, "p")
    return status.records, status.lag, status.newest_batches


def test_pruning_loses_neither_the_total_nor_an_idle_query(registry, monkeypatch):
    monkeypatch.setattr(registry_module, "ROWS_KEPT", 5)
    monkeypatch.setattr(registry_module, "_ROWS_GO", 2)
    registry.add_batch(batch_row("p", "idle", 0, records=1))
    for number in range(11):
        registry.add_batch(batch_row("p", "busy", number, records=10))
    assert 6 == len(registry.batches())
    assert (111, 0, {"busy": 10, "idle": 0}) == shown(registry)


def test_a_pipeline_does_not_inherit_the_numbers_of_a_dropped_one(registry):
    registry.add_batch(batch_row("p", "old", 7, records=100, lag=5, dead_letters=3))
    deploy(registry, SECOND)
    assert (0, 0, {}) == shown(registry)
    registry.add_batch(batch_row("p", "old", 8, records=100), deployed_at=FIRST)
    registry.add_batch(batch_row("p", "new", 0, records=2), deployed_at=SECOND)
    assert (2, 0, {"new": 0}) == shown(registry)
    assert ({"p": 2}, ["new"]) == (registry.all_records(), [row.query for row in registry.newest_batches()])
    assert 0 == registry.dead_letters("p", "old", since=0)


def test_the_migration_counts_neither_a_backfill_nor_a_dropped_pipeline(registry, url):
    registry.add_batch(batch_row("p", "dropped", 0, records=9, finished_at=FIRST - 1))
    registry.add_batch(batch_row("p", "q", 0, records=1502, finished_at=FIRST + 1))
    registry.add_batch(batch_row("p", "q", 1, records=1502, finished_at=FIRST + 2))
    Recomputes(registry.engine).ask("p", "q", from_ms=0, to_ms=1, dry_run=False)
    with registry.engine.begin() as connection:
        connection.execute(text("UPDATE recomputes SET batch = 1"))
        for table in (
            "totals",
            "agents",
            "agent_requests",
            "assignments",
            "restarts",
            "positions",
            "reported_failures",
            "operations",
            "warnings",
            "table_summaries",
            "trust",
            "undo_progress",
        ):
            connection.execute(text(f"DROP TABLE {table}"))
        for column in ("agent", "revision", "renewals", "is_transient", "progress", "failure"):
            connection.execute(text(f"ALTER TABLE drivers DROP COLUMN {column}"))
        for column in ("batches", "watermark_ms", "late_total", "complete_ms"):
            connection.execute(text(f"ALTER TABLE batches DROP COLUMN {column}"))
        connection.execute(text("UPDATE alembic_version SET version_num = '0006'"))
    with closing(Registry(url)) as migrated:
        assert (1502, 0, {"q": 1}) == shown(migrated)
        migrated.add_batch(batch_row("p", "q", 2, records=1))
        assert 1503 == migrated.records("p")


def test_a_query_s_late_records_add_up_through_the_migration_and_pruning_but_not_across_deploys(
    registry, url, monkeypatch
):
    def late(opened):
        return {row.query: row.late_total for row in opened.newest_batches("p")}

    registry.add_batch(batch_row("p", "q", 0, late_records=100))
    deploy(registry, SECOND)
    for query, count in (("q", 1), ("other", 7), ("q", 2)):
        registry.add_batch(batch_row("p", query, 0, late_records=count))
    assert {"q": 3, "other": 7} == late(registry)
    with registry.engine.begin() as connection:
        for column in ("watermark_ms", "late_total"):
            connection.execute(text(f"ALTER TABLE batches DROP COLUMN {column}"))
        for column in ("action", "in_outage"):
            connection.execute(text(f"ALTER TABLE restarts DROP COLUMN {column}"))
        for column in ("capacity_bytes", "maintenance_errors", "refused_listen", "exposed_secrets"):
            connection.execute(text(f"ALTER TABLE agents DROP COLUMN {column}"))
        connection.execute(text("ALTER TABLE drivers DROP COLUMN progress"))
        connection.execute(text("ALTER TABLE drivers DROP COLUMN failure"))
        connection.execute(text("DROP TABLE positions"))
        connection.execute(text("DROP TABLE reported_failures"))
        connection.execute(text("DROP TABLE operations"))
        connection.execute(text("DROP TABLE warnings"))
        connection.execute(text("DROP TABLE table_summaries"))
        connection.execute(text("DROP TABLE trust"))
        connection.execute(text("DROP TABLE undo_progress"))
        connection.execute(text("ALTER TABLE batches DROP COLUMN complete_ms"))
        connection.execute(text("ALTER TABLE assignments DROP COLUMN memory_bytes"))
        connection.execute(text("UPDATE alembic_version SET version_num = '0010'"))
    monkeypatch.setattr(registry_module, "ROWS_KEPT", 1)
    monkeypatch.setattr(registry_module, "_ROWS_GO", 1)
    with closing(Registry(url)) as migrated:
        for number in range(3):
            migrated.add_batch(batch_row("p", "q", number, late_records=number))
        assert {"q": 6, "other": 7} == late(migrated)
