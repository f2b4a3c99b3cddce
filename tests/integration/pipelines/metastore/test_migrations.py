"""Database migrations give the same tables from an empty or an old database, and never downgrade."""

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from sqlalchemy import Connection, create_engine, inspect, text

import ops.alerts.incidents
import ops.dagster.reported_failures
import ops.drivers.restarts
import ops.mailbox.tables
import ops.operations.table
import ops.undo.progress
import pipelines.metastore.data_starts
import pipelines.metastore.migrations
import pipelines.metastore.positions
import pipelines.metastore.recomputes
import pipelines.metastore.registry
import pipelines.metastore.table_summaries
import pipelines.metastore.tables
from ops.mailbox.group import read_group
from pipelines.metastore.database import Base, open_database
from pipelines.metastore.migrations.upgrade import upgrade
from statestore.errors import FormatUnsupported, InvalidConfig

assert (
    ops.alerts.incidents
    and ops.undo.progress
    and pipelines.metastore.tables
    and pipelines.metastore.recomputes
    and pipelines.metastore.registry
)
assert pipelines.metastore.data_starts and ops.mailbox.tables and ops.drivers.restarts


def test_the_migrations_make_the_tables_that_the_program_uses(url: str) -> None:
    with open_database(url).connect() as connection:
        assert [] == compare_metadata(MigrationContext.configure(connection), Base.metadata)


def test_tables_from_before_migrations_existed_are_upgraded(url: str) -> None:
    engine = open_database(url)
    with engine.begin() as connection:
        # Recreate the first schema: the same status tables, and no version.
        for table in (
            "alembic_version",
            "definitions",
            "commands",
            "set_aside",
            "log_position",
            "incidents",
            "recomputes",
            "data_starts",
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
        connection.execute(text("ALTER TABLE drivers DROP COLUMN metrics_port"))
        connection.execute(text("ALTER TABLE drivers DROP COLUMN spark_url"))
        for column in ("agent", "revision", "renewals", "is_transient", "progress", "failure"):
            connection.execute(text(f"ALTER TABLE drivers DROP COLUMN {column}"))
        connection.execute(text("ALTER TABLE batches DROP COLUMN late_records"))
        for column in ("batches", "watermark_ms", "late_total", "complete_ms"):
            connection.execute(text(f"ALTER TABLE batches DROP COLUMN {column}"))
        connection.execute(text("CREATE TABLE pipelines (name VARCHAR(100) PRIMARY KEY)"))
        connection.execute(
            text("INSERT INTO recoveries (pipeline, cause, plan, finished_at) VALUES ('p', 'c', '{}', 1)")
        )
    engine.dispose()
    with open_database(url).connect() as connection:
        assert [] == compare_metadata(MigrationContext.configure(connection), Base.metadata)
        assert 1 == connection.scalar(text("SELECT count(*) FROM recoveries"))
        assert "pipelines" not in inspect(connection).get_table_names()


@pytest.mark.parametrize("revision", ["0005", "0007"])
def test_a_driver_from_before_there_were_agents_has_none(url: str, revision: str) -> None:
    engine, config = create_engine(url), Config()
    config.set_main_option("script_location", str(Path(pipelines.metastore.migrations.__file__).parent))
    with engine.begin() as connection:
        config.attributes["connection"] = connection
        command.upgrade(config, revision)
        columns = "pipeline, pid, process_started, host, state, error, started_at, heartbeat_at, servers"
        connection.execute(text(f"INSERT INTO drivers ({columns}) VALUES ('p', 7, 1, 'h', 'running', '', 2, 3, '[]')"))
    engine.dispose()
    with closing(pipelines.metastore.registry.Registry(url)) as registry, registry.engine.connect() as connection:
        assert [] == compare_metadata(MigrationContext.configure(connection), Base.metadata)
        assert [(7, "running", "")] == [(row.pid, row.state, row.agent) for row in registry.drivers().values()]


def test_a_single_agent_becomes_a_group_of_one_and_keeps_its_pipelines(url: str) -> None:
    engine, config = create_engine(url), Config()
    config.set_main_option("script_location", str(Path(pipelines.metastore.migrations.__file__).parent))
    with engine.begin() as connection:
        config.attributes["connection"] = connection
        command.upgrade(config, "0009")
        connection.execute(text("INSERT INTO agents VALUES ('main', 'h', 5, 1, 2, false)"))
        columns = "pipeline, agent, pid, process_started, host, state, error, started_at, heartbeat_at, servers"
        for names in ("'p', 'main'", "'q', ''"):
            values = f"{names}, 7, 1, 'h', 'running', '', 2, 3, '[]'"
            connection.execute(text(f"INSERT INTO drivers ({columns}) VALUES ({values})"))
    engine.dispose()
    with closing(pipelines.metastore.registry.Registry(url)) as registry:
        group = read_group(registry, "main")
    assert ["main"] == list(group.members)
    assert [("p", "main", [])] == [(row.pipeline, row.agent, row.portable) for row in group.assignments.values()]


def test_many_processes_may_open_a_new_database_at_once(url: str) -> None:
    failed: list[Exception] = []

    def open_one() -> None:
        try:
            open_database(url).dispose()
        except Exception as error:
            failed.append(error)

    threads = [threading.Thread(target=open_one) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [] == failed


def test_the_first_open_of_sqlite_waits_for_another_writer(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "new.db", check_same_thread=False)) as other:
        other.execute("BEGIN IMMEDIATE")
        release = threading.Timer(0.5, other.rollback)
        release.start()
        engine = open_database(f"sqlite:///{tmp_path}/new.db")
        release.join()
    with engine.connect() as connection:
        assert "wal" == connection.scalar(text("PRAGMA journal_mode"))
    engine.dispose()


def test_tables_of_a_newer_release_are_rejected(url: str) -> None:
    with open_database(url).begin() as connection:
        connection.execute(text("UPDATE alembic_version SET version_num = '9999'"))
    with pytest.raises(FormatUnsupported, match="upgrade Rollforward"):
        open_database(url)


def test_the_database_of_another_program_is_refused(url: str) -> None:
    engine = create_engine(url)
    with engine.begin() as connection:
        # Dagster's storage has such a table too.
        connection.execute(text("CREATE TABLE alembic_version (version_num VARCHAR(32))"))
        connection.execute(text("INSERT INTO alembic_version VALUES ('29b539ebc72a')"))
    with pytest.raises(InvalidConfig, match="belongs to another program"):
        open_database(url)
    assert ["alembic_version"] == inspect(engine).get_table_names()
    engine.dispose()


def test_an_upgrade_that_fails_changes_nothing(url: str) -> None:
    def upgrade_and_fail(connection: Connection, found: str | None) -> None:
        upgrade(connection, found)
        raise RuntimeError("killed before the end")

    with pytest.MonkeyPatch.context() as failing:
        failing.setattr("pipelines.metastore.migrations.upgrade.upgrade", upgrade_and_fail)
        with pytest.raises(RuntimeError, match="killed"):
            open_database(url)
    engine = create_engine(url)
    assert [] == inspect(engine).get_table_names()
    engine.dispose()
    with open_database(url).connect() as connection:
        assert [] == compare_metadata(MigrationContext.configure(connection), Base.metadata)


def revert_to_0012(connection):
    connection.execute(text("DROP TABLE positions"))
    connection.execute(text("DROP TABLE reported_failures"))
    connection.execute(text("DROP TABLE operations"))
    connection.execute(text("DROP TABLE warnings"))
    connection.execute(text("DROP TABLE table_summaries"))
    connection.execute(text("DROP TABLE undo_progress"))
    connection.execute(text("DROP TABLE trust"))
    connection.execute(text("ALTER TABLE batches DROP COLUMN complete_ms"))
    connection.execute(text("ALTER TABLE drivers DROP COLUMN progress"))
    connection.execute(text("ALTER TABLE drivers DROP COLUMN failure"))
    for column in ("capacity_bytes", "maintenance_errors", "refused_listen", "exposed_secrets"):
        connection.execute(text(f"ALTER TABLE agents DROP COLUMN {column}"))
    connection.execute(text("ALTER TABLE assignments DROP COLUMN memory_bytes"))


def test_the_agents_of_revision_0012_keep_their_pipelines(url):
    engine = open_database(url)
    with engine.begin() as connection:
        revert_to_0012(connection)
        connection.execute(text("INSERT INTO agents VALUES ('a', 'host', 1, 1, 1, false, 'main', '')"))
        connection.execute(text("INSERT INTO assignments VALUES ('p', 'a', '[]', false)"))
        connection.execute(text("UPDATE alembic_version SET version_num = '0012'"))
    engine.dispose()
    with closing(pipelines.metastore.registry.Registry(url)) as registry:
        group = read_group(registry, "main")
    assert ("a", 0) == (group.agent_of("p"), group.assignments["p"].memory_bytes)
    assert group.members["a"].capacity_bytes is None


def test_the_restarts_of_revision_0011_still_count(url):
    engine = open_database(url)
    with engine.begin() as connection:
        for column in ("action", "in_outage"):
            connection.execute(text(f"ALTER TABLE restarts DROP COLUMN {column}"))
        revert_to_0012(connection)
        connection.execute(text("INSERT INTO restarts VALUES (1, 'p', 1, 3, 'a', 'died', '', 2, 3, '', true, false)"))
        connection.execute(text("UPDATE alembic_version SET version_num = '0011'"))
    engine.dispose()
    row = ops.drivers.restarts.Restarts(open_database(url)).counted()["p"]
    assert (3, "died", "replace", False) == (row.attempt, row.cause, row.action, row.in_outage)
