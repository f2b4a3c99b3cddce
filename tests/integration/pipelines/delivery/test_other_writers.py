"""A rewind in a lake that people and other queries also write, and of a function that was never declared.

Ids 1 and 7 arrive. Revision 2 multiplies by 100, and 2 arrives.
"""

import pytest

from pipelines.tables.delta.log import DeltaLog
from statestore import failpoints
from tests.integration.pipelines.delivery.test_function_tables import append, calling, rejected


def appending(lake, table="rows"):
    return calling(lambda batch, _: append(lake, table, batch))


def with_bug(job):
    """Run the two revisions, and deploy the fix."""
    job.send("1", "7")
    job.run()
    job.replace(factor=100)
    job.send("2")
    job.run()
    job.replace(factor=1)
    return job


def insert(lake, value, table="rows"):
    lake.session.sql(f"INSERT INTO {lake.sql_name(table)} VALUES ({value})")


def notes(lake, table):
    log = DeltaLog(lake.session, path=lake.path(table))
    return [commit.note for _, commit in log.commits(range(log.snapshot().version() + 1))]


def test_a_function_is_declared_on_the_rewinds_line_and_the_rows_of_an_appender_stay(lake, kill_at):
    job = with_bug(lake.deploy("sales", save=appending(lake)))
    stamp = f"Rollforward query {job.name}/save"
    assert [f"{stamp}, revision 1, batch 0", f"{stamp}, revision 2, batch 1"] == notes(lake, "rows")
    insert(lake, 50)
    lake.session.sql(f"OPTIMIZE {lake.sql_name('rows')}")
    promise = f"save=file://{lake.path('rows')}"
    rejected(
        lake,
        job,
        f"add --writes {promise}. --writes promises that the foreachBatch function writes only",
        before_revision=2,
    )

    before, after = failpoints.SINK_RESTORE_POINTS
    kill_at(before, lambda: job.rewind(before_revision=2, writes=[promise]))
    insert(lake, 51)
    kill_at(after, job.rewind)
    job.rewind()
    assert [1, 7, 50, 51] == lake.rows("rows")
    job.run()
    assert ([1, 2, 7, 50, 51], []) == (lake.rows("rows"), job.warnings)


def test_someones_deletion_is_undone_only_with_the_flag_and_then_has_a_warning(lake):
    job = with_bug(lake.deploy("sales", save=appending(lake), writes={"save": "rows"}))
    lake.session.sql(f"DELETE FROM {lake.sql_name('rows')} WHERE n = 7")
    reason = f"DELETE in version 2 of .*--allow-lost-edits {job.name}.save"
    rejected(lake, job, reason, before_revision=2, allow_repeats=True, allow_differences=["save"])

    plan = job.rewind(before_revision=2, allow_lost_edits=["save"]).plan
    job.run()
    assert [1, 2, 7] == lake.rows("rows")
    (warning,) = job.warnings
    assert f"has undone DELETE in version 2 of file://{lake.path('rows')}" in warning
    assert "= 7" not in str(plan.to_json())


def test_two_queries_of_one_table_are_rewound_one_after_the_other_and_to_the_start(lake):
    def negated(job):
        return job.to(job.numbers().selectExpr("-n AS n"), "rows")

    job = with_bug(lake.deploy("sales", save=appending(lake), plain=negated, writes={"save": "rows"}))
    assert f"Rollforward query {job.name}/plain, revision 2" in notes(lake, "rows")[-1]
    lake.session.sql(f"OPTIMIZE {lake.sql_name('rows')}")
    job.rewind(before_revision=2, queries=["save"])
    assert [-200, -7, -1, 1, 7] == lake.rows("rows")
    job.rewind(before_revision=1, queries=["plain"])
    assert [1, 7] == lake.rows("rows")
    job.run()
    assert ([-7, -2, -1, 1, 2, 7], []) == (lake.rows("rows"), job.warnings)


def files_in(lake, folder):
    return sorted(each.n for each in lake.session.read.schema("n LONG").parquet(lake.path(folder)).collect())


@pytest.mark.parametrize("point", [failpoints.KEPT_FILE_POINTS[1]])
def test_the_files_of_the_undone_batches_are_set_aside_and_those_of_others_stay(lake, kill_at, point):
    def save(batch, _):
        batch.write.parquet(lake.path("files"), "append")

    job = with_bug(lake.deploy("sales", save=calling(save)))
    lake.session.sql("SELECT 50L AS n").write.parquet(lake.path("files"), "append")
    kill_at(point, lambda: job.rewind(before_revision=2, writes=[f"save={lake.path('files')}"]))
    removed = job.rewind().plan.removed["save"].rpartition(" ")[2]
    assert [200] == [each.n for each in lake.session.read.parquet(removed).collect()]
    job.run()
    assert [1, 2, 7, 50] == files_in(lake, "files")
