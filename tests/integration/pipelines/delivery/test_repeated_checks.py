"""A rewind reads each commit once, and tries a state once. Its check after the stop still sees all that can change."""

import json
import os
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from deltalake import DeltaTable

from ops.drivers import control
from pipelines.scripts.spark_state import rewriter
from pipelines.spark.errors import JavaError
from pipelines.spark.hadoop import Folder
from pipelines.spark.many_files import read_files
from pipelines.spark.scala import active
from pipelines.tables.delta import summary
from pipelines.tables.delta.file_changes import FileChanges
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.delta.restore import DeltaRestore, _action, _add_up
from pipelines.tables.delta.summary import summarize
from statestore.errors import InvalidConfig, InvalidInput
from statestore.runtime.clock import now_ms
from tests.integration.pipelines.delivery.test_downstream import bronze, feed
from tests.support.rewinding import at_point, read_only


@pytest.fixture
def chain(lake):
    """Bronze, silver with a deduplication, and a time before a bug that both have."""
    source = lake.deploy("bronze", q=bronze)
    reader = lake.deploy("silver", q=lambda job: job.to(job.stream("bronze").dropDuplicates(), "silver"))
    feed(source, 1)
    reader.run()
    then = now_ms()
    feed(source, 2, factor=100)
    reader.run()
    return source, reader, then


@contextmanager
def as_if_running():
    """So that there is a check before the stop."""
    with patch.object(control, "is_running", return_value=True):
        yield


def test_the_second_check_finds_what_was_deleted_after_the_first(lake, chain, points):
    source, reader, then = chain
    table = lake.folder / "bronze"
    for folder in (table / "_delta_log", lake.folder / "silver", reader.checkpoint("q")):
        with read_only(folder), pytest.raises(InvalidConfig, match=f"cannot be written.*{folder}"):
            source.preview(at_ms=then, downstream=True)

    checkpoints = reader.checkpoint("q").parent
    reader.checkpoint("q").rename(lake.folder / "lost")
    with read_only(checkpoints), pytest.raises(InvalidConfig, match="cannot be written"):
        source.preview(at_ms=then, downstream=True)
    source.preview(at_ms=then, downstream=True)
    assert [] == list(checkpoints.iterdir())
    (lake.folder / "lost").rename(reader.checkpoint("q"))

    files = set(table.glob("*.parquet"))
    lake.session.sql(f"OPTIMIZE {lake.sql_name('bronze')}")
    DeltaTable(table).create_checkpoint()
    oldest_file, first_undone = min(files, key=os.path.getmtime), table / "_delta_log" / f"{1:020}.json"
    for file, reason in ((oldest_file, "VACUUM has deleted"), (first_undone, "deleted that part of its log|version 1")):
        hidden, before = file.with_name("_hidden"), lake.versions()
        with (
            as_if_running(),
            at_point(points, "rewind.stopped", lambda _signal, file=file, hidden=hidden: file.rename(hidden)),
            pytest.raises(InvalidInput, match=reason),
        ):
            source.rewind(at_ms=then, downstream=True)
        hidden.rename(file)
        assert before == lake.versions() and source.row.rewind is None

    read, parsed = Counter(), DeltaLog._parsed

    def counted(log, versions):
        read.update((log.folder.url(), version) for version in versions)
        return parsed(log, versions)

    with (
        as_if_running(),
        patch.object(DeltaLog, "_parsed", counted),
        patch.object(rewriter, "run_empty_batch", side_effect=AssertionError("the point has this very plan")),
    ):
        source.rewind(at_ms=then, downstream=True)
    # By the sessions of its writer and of its reader, and for the summary of the restored table.
    assert 0 < read[f"file:{table}", 1] <= 3
    source.run()
    reader.run()
    assert [1, 2] == lake.rows("bronze") == lake.rows("silver")


@pytest.mark.parametrize("has_vectors", [False, True])
def test_the_commits_show_the_same_files_and_rows_as_the_snapshots(lake, has_vectors):
    table, session = lake.sql_name("t"), lake.session
    properties = f"PARTITIONED BY (k) TBLPROPERTIES (delta.enableDeletionVectors = {has_vectors})"
    lake.create("t", "k STRING, n LONG", properties)
    session.sql(f"INSERT INTO {table} SELECT concat('é %', id % 3), id FROM range(0, 12, 1, 1)")
    session.sql(f"DELETE FROM {table} WHERE n = 1")
    log = DeltaLog(session, path=lake.path("t"))
    restore, before = DeltaRestore(session, log.folder), summarize(log, None)
    mark = {"version": 2, "table": "", "identity": "", "own_stamps": [""]}

    def described(files):
        actions = (next(iter(json.loads(each.json()).values())) for each in files)
        return sorted(
            json.dumps([each.get(name) for name in ("path", "partitionValues", "deletionVector")]) for each in actions
        )

    for statements in (
        [f"INSERT INTO {table} VALUES ('new', 100)", f"UPDATE {table} SET n = -n WHERE n IN (4, 100)"],
        [f"DELETE FROM {table} WHERE n = 6", f"OPTIMIZE {table}"],
        [f"INSERT INTO {table} VALUES ('new', 101)"],
    ):
        for statement in statements:
            session.sql(statement)
        with active(session):
            now, then = log.snapshot(), restore._marked_snapshot(mark)
            commits = restore._commits_since(mark, now)
            surplus, returning = restore._files_of(now, without=then), restore._files_of(then, without=now)
            added, removed = FileChanges.of(log, commits).net
            assert described(surplus) == described(_action({"add": each}) for each in added)
            assert described(returning) == described(_action({"remove": each}) for each in removed)
            assert _add_up(then, added, removed, now) and not _add_up(then, added[1:], removed, now)
            with (
                patch.object(restore, "_files_of", wraps=restore._files_of) as files_job,
                patch.object(summary, "_rows_of_files", wraps=summary._rows_of_files) as rows_job,
            ):
                checked = restore._files_to_add_back(mark, commits, now, is_for_check=True)
                assert log.rows().count() == summarize(log, before).rows
            restore._try_commit(log.transaction(), checked, None)
            assert set(described(returning)) <= set(described(checked))
            # Where UPDATE and DELETE rewrite a file, its removal has no count.
            assert not (has_vectors and (files_job.called or rows_job.called))
            restore.restore(mark, "p/q", None, f"of version {now.version()}")
        assert [0, *range(2, 12)] == sorted(row.n for row in log.rows().collect())
    session.sql(f"ALTER TABLE {table} SET TBLPROPERTIES (team = 'sales')")
    assert FileChanges.of(log, dict(log.commits(range(3, log.snapshot().version() + 1)))) is None


def test_many_files_are_read_in_order_whatever_their_size_and_bytes(session, tmp_path):
    contents = [b"x" * 9_000_000 if number < 3 else os.urandom(number) for number in range(40)]
    for number, content in enumerate(contents):
        (tmp_path / str(number)).write_bytes(content)
    (tmp_path / "folder").mkdir()
    folder = Folder(session, str(tmp_path))
    assert [*contents, None] == list(read_files(folder, [*map(str, range(40)), "missing"]))
    with pytest.raises(JavaError):
        list(read_files(folder, ["0", "folder"]))
