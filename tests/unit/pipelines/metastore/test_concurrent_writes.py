"""A driver's threads write to SQLite at the same time. None may fail with "database is locked"."""

import sqlite3
from contextlib import closing, suppress

import pytest
from sqlalchemy import event

from pipelines.metastore.registry import BatchRow, Registry

PROCESS = {"pid": 1, "process_started": 2.0, "host": "here"}
COUNTS = ("batch", "records", "dead_letters", "late_records", "changed_keys", "lag", "state_keys", "state_bytes")
BATCH = {**dict.fromkeys((*COUNTS, "seconds", "commit_seconds", "finished_at"), 1), "offsets": {}}
WRITES = {
    "start": (lambda r: r.driver_started("p", **{**PROCESS, "pid": 7}), lambda r: r.driver("p").pid == 7),
    "heartbeat": (lambda r: r.driver_seen("p", **PROCESS, state="running"), lambda r: r.driver("p").state == "running"),
    "spark page": (lambda r: r.spark_page("p", **PROCESS, url="u"), lambda r: r.driver("p").spark_url == "u"),
    "death": (lambda r: r.driver_died(r.driver("p"), "killed"), lambda r: r.driver("p").error == "killed"),
    "batch": (lambda r: r.add_batch(BatchRow(pipeline="p", query="q", **BATCH)), lambda r: r.records("p") == 1),
    "recovery": (lambda r: r.add_recovery("p", "start", {}), lambda r: len(r.recoveries("p")) == 1),
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_succeeds_although_another_connection_commits_after_each_of_its_statements(tmp_path, name):
    write, is_written = WRITES[name]
    with closing(Registry(f"sqlite:///{tmp_path}/db")) as registry:
        registry.driver_started("p", **PROCESS)
        registry.driver_started("other", **PROCESS)

        @event.listens_for(registry.engine, "after_cursor_execute")
        def commit_elsewhere(*_arguments):
            # This fails, as it should, while the write under test holds the lock.
            with closing(sqlite3.connect(tmp_path / "db", timeout=0)) as other, suppress(sqlite3.OperationalError):
                other.execute("UPDATE drivers SET pid = pid + 1 WHERE pipeline = 'other'")
                other.commit()

        write(registry)
        assert is_written(registry)
