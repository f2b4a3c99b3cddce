"""A rewind in a lake that people and other queries also write, and of a function that was never declared.

The cases that `tests/integration/pipelines/delivery/test_other_writers.py` has no time for.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Event
from unittest.mock import Mock, patch

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from pyspark.errors import StreamingQueryException
from pyspark.sql import functions as F

from ops.undo.reach import reach_of
from pipelines.tables.delta import restore
from pipelines.tables.delta.log import NOTE_SETTING
from pipelines.undo.points import checkpoint_point_store, position_of
from pipelines.undo.queries import queries_of
from statestore import failpoints
from tests.integration.pipelines.delivery import test_other_writers as in_ci
from tests.integration.pipelines.delivery.test_function_tables import TOTALS, append, calling, rejected
from tests.integration.pipelines.delivery.test_other_writers import appending, files_in, insert, notes, with_bug
from tests.support.waiting import await_


def declared(lake):
    return with_bug(lake.deploy("sales", save=appending(lake), writes={"save": "rows"}))


def promise(lake, *tables):
    return [f"save={','.join(map(lake.path, tables))}"]


def test_a_table_that_only_the_bad_revision_writes_gets_its_mark_from_its_log(lake):
    def save(batch, _):
        append(lake, "rows", batch)
        if job.factor > 1:
            append(lake, "large", batch)

    lake.create("large", "n LONG")
    insert(lake, 900, "large")
    job = lake.deploy("sales", save=calling(save))
    with_bug(job)
    insert(lake, 901, "large")
    rejected(
        lake, job, f"not declared.*add --writes .*{lake.path('large')}", before_revision=2, writes=promise(lake, "rows")
    )
    job.rewind(before_revision=2, writes=promise(lake, "rows", "large"))
    job.run()
    assert ([1, 2, 7], [900, 901]) == (lake.rows("rows"), lake.rows("large"))


def test_an_adding_merge_is_declared_late_and_goes_back_to_its_start(lake):
    lake.create("totals", TOTALS)
    job = lake.deploy("sales", save=calling(lambda batch, _: lake.add_to("totals", batch, job.session)))
    assert [] == with_bug(job).warnings
    job.rewind(before_revision=1, writes=promise(lake, "totals"))
    job.run()
    assert [(1, 1), (2, 2), (7, 7)] == lake.rows("totals", "k", "n")
    assert "a rewind needs `--writes save=" in reach_of(job.settings, job.registry, job.row).text


def test_a_late_promise_passes_over_a_point_that_follows_half_a_call(lake):
    def save(batch, _):
        lake.add_to("totals", batch)
        if is_broken:
            raise ValueError("an outage")

    lake.create("totals", TOTALS)
    job, is_broken = lake.deploy("sales", save=calling(save)), False
    job.send("1")
    job.run()
    job.send("11")
    is_broken = True
    with pytest.raises(StreamingQueryException, match="an outage"):
        job.run()
    is_broken = False
    job.replace(factor=100)
    job.run()
    job.replace(factor=1)
    job.rewind(before_revision=2, writes=promise(lake, "totals"))
    job.run()
    assert [(1, 12)] == lake.rows("totals", "k", "n")


def test_a_point_without_the_record_rejects_a_late_promise(lake):
    job = with_bug(lake.deploy("sales", save=appending(lake)))
    query = queries_of(job.settings, job.registry, job.row)["save"]
    # As release 0.8.0 has stored them.
    for point in list(map(query.read, query.points)):
        store = checkpoint_point_store(job.row, query.record, position_of(point).query_id, job.settings)
        store.put(replace(point, sink=None))
    rejected(lake, job, "--writes comes too late", before_revision=2, writes=promise(lake, "rows"))
    assert "" == job.preview(before_revision=2).promise_flags


@pytest.mark.parametrize("how", ["a note in SQL", "another session", "a note without exactly once"])
def test_a_write_without_the_stamp_rejects_the_rewind(lake, how):
    def save(batch, _):
        if how == "a note without exactly once":
            append(lake, "rows", batch, **{"userMetadata": "ticket 7", "rollforward.exactlyOnce": "false"})
            return
        session = lake.session.newSession() if how == "another session" else batch.sparkSession
        if how == "a note in SQL":
            session.conf.set(NOTE_SETTING, "ticket 7")
        for (value,) in batch.collect():
            session.sql(f"INSERT INTO {lake.sql_name('rows')} VALUES ({value})")

    lake.create("rows", "n LONG")
    job = with_bug(lake.deploy("sales", save=calling(save)))
    assert ("" if how == "another session" else "ticket 7") == notes(lake, "rows")[-1]
    rejected(lake, job, "rows without Rollforward's stamp", before_revision=2, writes=promise(lake, "rows"))
    assert "" == job.preview(before_revision=2).promise_flags


def test_a_name_that_spark_takes_for_a_secret_is_still_a_stamp_and_an_own_note_stays(lake):
    def save(batch, _):
        lake.add_to("totals", batch)
        append(lake, "rows", batch, userMetadata="ticket 7")

    lake.create("totals", TOTALS)
    job = with_bug(lake.deploy("tokens", save=calling(save)))
    assert ["ticket 7"] * 2 == notes(lake, "rows")
    job.rewind(before_revision=2, writes=promise(lake, "rows", "totals"))
    job.run()
    assert [1, 2, 7] == lake.rows("rows") == lake.rows("totals")


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("INSERT INTO {0} SELECT n + 1 FROM {0}", "may depend on the rows to remove"),
        ("INSERT OVERWRITE {0} VALUES (5)", "another writer has changed rows"),
        ("MERGE INTO {0} t USING (SELECT 5 n) s ON t.n = s.n WHEN NOT MATCHED THEN INSERT *", "has changed rows"),
    ],
)
def test_any_other_change_of_rows_is_rejected_whatever_the_flags(lake, statement, reason):
    job = declared(lake)
    lake.session.sql(statement.format(lake.sql_name("rows")))
    rejected(lake, job, reason, before_revision=2, allow_lost_edits=["save"], allow_repeats=True)


def test_an_append_of_another_function_that_has_read_the_table_is_rejected(lake):
    def new_ones(batch, _):
        append(
            lake,
            "rows",
            batch.selectExpr("n + 1 AS n").join(lake.session.read.load(lake.path("rows"), "delta"), "n", "anti"),
        )

    job = with_bug(lake.deploy("sales", save=appending(lake), other=calling(new_ones), writes={"save": "rows"}))
    rejected(lake, job, "may depend on the rows to remove", before_revision=2, queries=["save"])
    rejected(
        lake,
        job,
        "has done more than append",
        before_revision=2,
        queries=["other"],
        writes=[f"other={lake.path('rows')}"],
    )


def test_a_merge_beside_an_appender_is_rejected_and_shown(lake):
    lake.create("totals", TOTALS)
    job = lake.deploy("sales", save=calling(lambda batch, _: lake.add_to("totals", batch)), writes={"save": "totals"})
    with_bug(job)
    insert(lake, "5, 5", "totals")
    job.send("3")
    job.run()
    assert "has done more than append. A rewind to before that is rejected" in job.warnings[0]
    rejected(lake, job, "has done more than append", before_revision=2)


def test_others_rows_cannot_stay_while_a_query_streams_from_the_table(lake):
    job = declared(lake)
    reader = lake.deploy("gold", copy=lambda job: job.to(job.stream("rows"), "copy"))
    reader.run()
    insert(lake, 50)
    rejected(lake, job, "a deployed query streams from the table", before_revision=2, downstream=True)


def test_a_reader_that_is_deployed_later_gets_the_others_rows_and_no_undone_ones(lake):
    job = declared(lake)
    insert(lake, 50)
    lake.session.sql(f"OPTIMIZE {lake.sql_name('rows')}")
    job.rewind(before_revision=2)
    job.run()
    lake.deploy("gold", copy=lambda job: job.to(job.stream("rows", startingVersion=0), "copy")).run()
    assert [1, 2, 7, 50] == lake.rows("copy")


def test_an_update_with_deletion_vectors_is_undone_beside_an_appender_and_only_once(lake):
    lake.create("rows", "n LONG", "TBLPROPERTIES (delta.enableDeletionVectors = true)")
    job = with_bug(lake.deploy("sales", plain=lambda job: job.to(job.numbers().coalesce(1), "rows")))
    lake.session.range(50, 53).coalesce(1).toDF("n").write.save(lake.path("rows"), "delta", "append")
    lake.session.sql(f"UPDATE {lake.sql_name('rows')} SET n = 0 WHERE n IN (7, 51)")
    lake.session.sql(f"OPTIMIZE {lake.sql_name('rows')}")
    rejected(lake, job, "UPDATE in version 4", before_revision=2)
    job.rewind(before_revision=2, allow_lost_edits=["plain"])
    job.run()
    job.rewind(before_revision=2)
    job.run()
    found = lake.session.read.load(lake.path("rows"), "delta").collect()
    assert [1, 2, 7, 50, 51, 52] == sorted(each.n for each in found)


def test_a_compaction_whose_inputs_are_vacuumed_rejects_the_rewind(lake):
    job = declared(lake)
    insert(lake, 50)
    session = lake.session.newSession()
    session.conf.set("spark.databricks.delta.retentionDurationCheck.enabled", "false")
    session.sql(f"OPTIMIZE {lake.sql_name('rows')}")
    session.sql(f"VACUUM {lake.sql_name('rows')} RETAIN 0 HOURS")
    rejected(lake, job, "VACUUM has deleted", before_revision=2)


@pytest.mark.parametrize("racing", ["INSERT INTO {} VALUES (50)", "OPTIMIZE {}"])
def test_the_commit_is_made_anew_after_one_of_another_writer(lake, racing):
    def reach(point):
        if point == "sink.before-restore" and statements:
            lake.session.sql(statements.pop().format(lake.sql_name("rows")))

    job, statements = declared(lake), [racing]
    with patch.object(restore, "reach", reach):
        job.rewind(before_revision=2)
    job.run()
    assert [1, 2, 7, *[50] * ("50" in racing)] == lake.rows("rows")


def test_a_rewind_ends_beside_a_program_that_appends_twice_a_second(lake):
    def keep_appending():
        while not has_ended.is_set():
            write_deltalake(lake.path("rows"), pa.table({"n": [50]}), mode="append")
            appended.append(50)
            time.sleep(0.5)

    job, has_ended, appended = declared(lake), Event(), []
    lake.session.sql(f"OPTIMIZE {lake.sql_name('rows')}")
    with ThreadPoolExecutor() as threads:
        appender = threads.submit(keep_appending)
        try:
            job.rewind(before_revision=2)
        finally:
            has_ended.set()
        appender.result()
    assert [1, 7, *appended] == lake.rows("rows")


def test_a_log_store_for_one_writer_rejects_a_shared_table(lake):
    job = declared(lake)
    insert(lake, 50)
    with patch.object(restore.DeltaRestore, "_has_one_writer_store", return_value=True):
        rejected(lake, job, "without conditional writes", before_revision=2)


def insert_rows(lake, session, table, batch):
    for (value,) in batch.collect():
        session.sql(f"INSERT INTO {lake.sql_name(table)} VALUES ({value})")


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_commit_that_may_be_another_functions_rejects_a_late_promise(lake, is_shared):
    def through_the_script(table):
        return calling(lambda batch, _: insert_rows(lake, job.session, table, batch))

    for table in ("rows", "others"):
        lake.create(table, "n LONG")
    job = lake.deploy(
        "sales", save=through_the_script("rows"), other=through_the_script("rows" if is_shared else "others")
    )
    with_bug(job)
    both = {"writes": [*promise(lake, "rows"), f"other={lake.path('rows')}"]}
    request = both if is_shared else {"writes": promise(lake, "rows"), "queries": ["save"]}
    for revision in (1, 2):
        rejected(lake, job, "names only its pipeline", before_revision=revision, **request)


def test_a_write_of_the_functions_thread_pool_to_a_shared_table_is_on_record(lake):
    def save(batch, _):
        with ThreadPoolExecutor() as threads:
            threads.submit(insert_rows, lake, batch.sparkSession, "rows", batch).result()

    lake.create("rows", "n LONG")
    job = lake.deploy(
        "sales", other=calling(lambda batch, _: append(lake, "rows", batch.selectExpr("-n n"))), save=calling(save)
    )
    assert f"--writes save=file://{lake.path('rows')}" in with_bug(job).preview(before_revision=2).promise_flags
    job.rewind(before_revision=2, writes=[*promise(lake, "rows"), f"other={lake.path('rows')}"])
    job.run()
    assert [-7, -2, -1, 1, 2, 7] == lake.rows("rows")


@pytest.mark.parametrize("ends_in_call", [False, True])
def test_a_write_of_the_script_that_begins_before_a_call_rejects_the_rewind(lake, ends_in_call):
    def save(batch, _):
        append(lake, "rows", batch)
        if ends_in_call:
            gate.touch()
            assert loaded.wait(60)

    def wait_for_gate(value):
        begun.touch()
        deadline = time.monotonic() + 60
        while not gate.exists() and time.monotonic() < deadline:
            time.sleep(0.1)
        return value

    def let_it_call():
        await_("the load", begun.exists)
        job.send("1")
        query.processAllAvailable()
        gate.touch()

    gate, begun, loaded = lake.folder / "gate", lake.folder / "begun", Event()
    lake.create("rows", "n LONG")
    job = lake.deploy("sales", save=calling(save), writes={"save": "rows"})
    with job.driver(), ThreadPoolExecutor() as threads:
        query = job.writer("save").trigger(processingTime="0 seconds").start()
        sent = threads.submit(let_it_call)
        append(lake, "rows", job.session.range(50, 51, 1, 1).select(F.udf(wait_for_gate, "long")("id").alias("n")))
        loaded.set()
        sent.result()
    rejected(lake, job, "from the script's own thread", before_revision=1)


def test_the_suggested_options_cover_the_queries_that_join_and_stream_from_the_table(lake):
    lake.create("totals", TOTALS)
    job = with_bug(lake.deploy("sales", save=appending(lake)))
    gold = lake.deploy(
        "gold",
        add=lambda job: job.stream("rows").writeStream.foreachBatch(lambda batch, _: lake.add_to("totals", batch)),
        look=lambda job: job.to(job.numbers().join(job.session.read.load(lake.path("rows"), "delta"), "n"), "joined"),
    )
    gold.run()
    writes = [f"save=file://{lake.path('rows')}", f"{gold.name}.add=file://{lake.path('totals')}"]
    flags = f"--writes {writes[0]} --downstream --writes {writes[1]} --allow-differences {gold.name}.look"
    assert flags == job.preview(before_revision=2).promise_flags
    job.rewind(before_revision=2, writes=writes, downstream=True, allow_differences=[f"{gold.name}.look"])
    job.run()
    gold.run("add")
    assert [1, 2, 7] == lake.rows("rows") == lake.rows("totals")


def test_no_promise_is_suggested_for_a_folder_with_a_reader(lake):
    def copy(job):
        return job.to(job.session.readStream.schema("n LONG").parquet(lake.path("files")), "copy")

    job = with_bug(lake.deploy("sales", save=to_files(lake)))
    lake.deploy("gold", copy=copy).run()
    plan = job.preview(before_revision=2)
    assert "" == plan.promise_flags and "reads it through a file source" in "".join(plan.lines())


def to_files(lake, mode="append"):
    return calling(lambda batch, _: batch.write.parquet(lake.path("files"), mode))


@pytest.mark.parametrize("point", failpoints.SINK_RESTORE_POINTS)
def test_the_files_of_the_undone_batches_are_set_aside_and_those_of_others_stay(lake, kill_at, point):
    in_ci.test_the_files_of_the_undone_batches_are_set_aside_and_those_of_others_stay(lake, kill_at, point)


@pytest.mark.parametrize("point", [*failpoints.APPEND_RECORD_POINTS, "write.in-publish"])
@pytest.mark.parametrize("is_replayed", [False, True])
def test_a_kill_in_an_append_of_files_leaves_none_that_the_rewind_misses(
    lake, kill_at, monkeypatch, point, is_replayed
):
    # Py4J hangs if a function raises what `kill_at` does.
    monkeypatch.setattr(failpoints, "die", Mock(side_effect=OSError("killed")))
    job = with_bug(lake.deploy("sales", save=to_files(lake), writes={"save": "files"}))
    job.factor = 100
    job.send("3")
    failpoints.arm(lake.folder / "points", point)
    with pytest.raises(StreamingQueryException, match="killed"):
        job.run()
    if is_replayed:
        job.run()
    job.factor = 1
    job.rewind(before_revision=2)
    job.run()
    assert [1, 2, 3, 7] == files_in(lake, "files")


def test_a_folder_that_was_compacted_or_overwritten_is_rejected(lake):
    job = with_bug(lake.deploy("sales", save=to_files(lake), writes={"save": "files"}))
    for file in (lake.folder / "files").glob("*.parquet"):
        file.rename(file.with_name(f"compacted-{file.name}"))
    rejected(lake, job, "was deleted or rewritten", before_revision=2)
    other = with_bug(lake.deploy("other", save=to_files(lake, "overwrite")))
    rejected(lake, other, "other than by an exactly-once append", before_revision=2, writes=promise(lake, "files"))
