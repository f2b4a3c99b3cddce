"""Taking Delta tables and file sinks back to a mark.

The cases that `tests/integration/pipelines/delivery/test_restores.py` has no time for.
"""

import json
from functools import partial
from pathlib import Path

import pytest

from pipelines.tables.delta import restore as delta
from pipelines.tables.delta.log import committed_version, existing_log
from pipelines.tables.files.log import FileLog
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import KEPT_FILE_POINTS, SINK_RESTORE_POINTS
from tests.integration.pipelines.delivery.test_restores import files, listed, no_grace, removed_rows, require_refusal
from tests.support.delivery.restores import EngineSink, SparkSink
from tests.support.sinks import numbers

__all__ = ["files", "no_grace"]

EXCHANGE_POINTS = [
    f"sink-backfill.{each}" for each in ("before-commit", "committed", "in-overwrite", "in-restore", "in-trim")
]


@pytest.fixture
def table(session, tmp_path):
    return EngineSink(session, "delta", tmp_path / "the table")


def test_a_killed_restore_of_files_is_finished_and_crosses_backfills(files, kill_at):
    files.write([4], [5, 7], [12])
    mark = files.mark()
    files.write([9, 13])
    kill_at("sink-backfill.before-commit", partial(files.backfill, 6))
    files.check(mark)
    with pytest.raises(Unavailable, match="backfill is changing"):
        files.mark()
    kill_at("sink-backfill.committed", partial(files.backfill, 8))
    files.check(mark)
    for number, point in enumerate([*EXCHANGE_POINTS, *KEPT_FILE_POINTS, *SINK_RESTORE_POINTS]):
        if number:
            files.write([20, 21])
        before = files.rows()
        kill_at(point, partial(files.restore, mark, point))
        assert files.rows() in (before, [4, 5, 7, 12]), point
        told = files.restore(mark, point)
        assert [4, 5, 7, 12] == files.rows() == listed(files), point
        assert ([20, 21] if number else [5, 8, 13]) == removed_rows(files, told), point
    files.backfill(8)
    for file in Path(files.path).rglob("*.removed"):
        file.unlink()
    require_refusal(files, mark, "were deleted")
    files.mark(retention_s=0)
    require_refusal(files, mark, "have been collected")


def test_sparks_query_continues_in_a_restored_catalog_table_of_files(session, tmp_path):
    options = {"path": str(tmp_path / "out"), "compression": "gzip"}
    sink = SparkSink(session, "json", options["path"], tmp_path, table="restored_files", options=options)
    sink.write([5, 7], [13])
    mark = sink.mark(batch=0)
    sink.backfill(8)
    sink.check(mark)
    assert [5, 8, 13] == removed_rows(sink, sink.restore(mark))
    sink.write([14])
    assert [5, 7, 14] == sink.rows() == numbers(session.table("restored_files"))
    FileLog(sink.session, sink.path).add(3, [])
    require_refusal(sink, mark, "another job has written")


def test_a_killed_restore_of_delta_commits_once_and_keeps_the_tables_definition(table, kill_at):
    name = f"delta.`{table.path}`"
    table.write([5, 7])
    mark = table.mark()
    assert not table.has_changed(mark)
    table.write([13])
    assert table.has_changed(mark)
    table.session.sql(f"OPTIMIZE {name}")
    table.backfill(8)
    table.session.sql(f"ALTER TABLE {name} ADD COLUMN extra int")
    table.session.sql(f"ALTER TABLE {name} SET TBLPROPERTIES (team = 'today')")
    assert ") by one commit" in table.check(mark)
    for point in SINK_RESTORE_POINTS:
        kill_at(point, partial(table.restore, mark))
    assert table.restore(mark).endswith("VERSION AS OF 5")
    assert ([5, 7], [5, 8, 13]) == (table.rows(), table.rows(versionAsOf=5))
    newest = max(Path(table.path).glob("_delta_log/*.json"))
    assert 6 == int(newest.stem)
    assert {"commitInfo", "add", "remove"} == {
        kind for line in newest.read_text().splitlines() for kind in json.loads(line)
    }
    assert 1 == committed_version(existing_log(table.session, path=table.path), table.identity)
    table.write([14])
    table.backfill(9)
    assert [5, 9, 14] == table.rows()
    table.check(mark)
    # What VACUUM does to the file that the backfill has replaced.
    (added,) = (json.loads(line)["add"] for line in newest.read_text().splitlines() if line.startswith('{"add"'))
    Path(table.path, added["path"]).unlink()
    require_refusal(table, mark, "VACUUM has deleted")


def test_rows_of_another_writer_stay_in_delta(table, monkeypatch):
    empty = table.mark()
    table.write([1])
    racing = [table.frame(50)] * 3
    with monkeypatch.context() as patch:
        patch.setattr(delta, "reach", lambda _point: racing and racing.pop().write.save(table.path, "delta", "append"))
        table.restore(empty)
    assert [50] * 3 == table.rows()
    mark = table.mark()
    table.session.sql(f"DELETE FROM delta.`{table.path}`")
    with pytest.raises(InvalidInput, match="another writer"):
        table.restore(mark, "two")
    mark = table.mark()
    table.session.sql(f"ALTER TABLE delta.`{table.path}` SET TBLPROPERTIES (delta.appendOnly = true)")
    require_refusal(table, mark, "appendOnly")
    require_refusal(table, {**mark, "table": "an earlier one"}, "created anew")


def test_sparks_query_continues_in_a_partitioned_delta_table_that_goes_back_twice(session, tmp_path):
    sink = SparkSink(session, "delta", tmp_path / "out", tmp_path, table="restored_delta", partition_by=("odd",))
    sink.write([1, 2], [3])
    mark = sink.mark(batch=0)
    sink.restore(mark)
    sink.write([30])
    assert [1, 2, 30] == sink.rows()
    sink.check(mark)
    sink.restore(mark, "two")
    assert [1, 2] == numbers(session.table("restored_delta"))


def test_a_managed_table_goes_back_to_before_the_engine_created_it(session):
    sink = EngineSink(session, "orc", "", table="created_later", options={})
    mark = sink.mark()
    sink.write([1])
    assert mark["url"] == sink.mark()["url"]
    assert [1] == removed_rows(sink, sink.restore(mark))
    sink.write([2])
    assert [2] == numbers(session.table("created_later"))
