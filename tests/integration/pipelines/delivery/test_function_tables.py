"""A rewind restores the Delta tables that `--writes` declares for a `foreachBatch` function."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from pyspark.errors import StreamingQueryException

from ops.drivers.driver_status import query_statuses
from pipelines.scripts.compiler.function_tables import require_declarable
from pipelines.scripts.deployment.definition import Script
from pipelines.tables.arrow.support import why_spark_writes
from pipelines.tables.delta.log import NOTE_SETTING
from pipelines.tables.owner import stamps_of
from pipelines.tables.writer import Writer
from statestore import failpoints
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms

TOTALS = "k LONG, n LONG"


def calling(function):
    return lambda job: job.numbers().writeStream.foreachBatch(function)


def append(lake, table, batch, **options):
    batch.write.format("delta").mode("append").save(lake.path(table), **options)


def rejected(lake, job, reason, **request):
    before = lake.versions()
    with pytest.raises(InvalidInput, match=reason):
        job.rewind(**request)
    assert before == lake.versions() and job.row.rewind is None


def test_an_adding_merge_and_an_append_are_undone_after_a_call_that_failed_between_them(lake, kill_at):
    lake.create("totals", TOTALS)

    def save(batch, _):
        lake.add_to("totals", batch, job.session)
        if batch.where("n = 400").count():
            raise ValueError("a bad revision")
        append(lake, "rows", batch)

    job = lake.deploy("sales", save=calling(save), writes={"save": "totals rows"})
    job.send("1", "2")
    job.run()
    job.replace(factor=100)
    job.send("11")
    job.run()
    job.send("4")
    for _ in range(2):
        with pytest.raises(StreamingQueryException, match="a bad revision"):
            job.run()
    assert ([(0, 1900), (1, 1), (2, 2)], []) == (lake.rows("totals", "k", "n"), job.warnings)

    job.replace(factor=1)
    plan = "\n".join(job.preview(before_revision=2).lines())
    assert f"Table file://{lake.path('totals')}: rows written after" in plan and "--writes promises" in plan
    assert f"Table file://{lake.path('rows')}: rows written after the point are removed (1 so far) by" in plan
    kill_at(failpoints.FUNCTION_TABLE_POINTS[1], lambda: job.rewind(before_revision=2))
    kill_at(failpoints.FUNCTION_TABLE_POINTS[1], job.rewind, 1)
    assert 2 == "".join(job.rewind().lines()).count("VERSION AS OF")
    job.run()
    assert [(1, 12), (2, 2), (4, 4)] == lake.rows("totals", "k", "n")
    assert [1, 2, 4, 11] == lake.rows("rows")
    assert [] == job.warnings


@pytest.mark.parametrize("in_thread", [False])
def test_a_forgotten_table_is_shown_and_rejects_the_rewind_until_it_is_declared(lake, in_thread):
    lake.create("totals", TOTALS)

    def save(batch, _):
        append(lake, "rows", batch)
        with ThreadPoolExecutor() as threads:
            list(
                (threads.map if in_thread else map)(
                    lambda session: lake.add_to("totals", batch, session), [job.session]
                )
            )

    job = lake.deploy("sales", save=calling(save), writes={"save": "rows"})
    job.send("1")
    job.run()
    totals = f"file://{lake.path('totals')}"
    (warning,) = job.warnings
    assert f"a write to {totals}. --writes does not declare that" in warning
    advice = query_statuses(job.row.script["queries"])[0]["undo_advice"]
    assert f"--writes save=file://{lake.path('rows')},{totals}`" in advice
    rejected(lake, job, "a target that is not declared", at_ms=now_ms())

    job.replace(factor=100, written_tables=lake.declared({"save": "rows totals"}))
    job.send("2")
    job.run()
    assert [] == job.warnings
    # The declaration also holds for the points before it.
    job.replace(factor=1)
    job.rewind(before_revision=1)
    job.run()
    assert [1, 2] == lake.rows("rows") == lake.rows("totals")


def test_the_stamp_leaves_the_arrow_writer_on_and_a_note_of_the_script_does_not(lake):
    session, writer = lake.session.newSession(), Writer("delta", options={"path": lake.path("rows")})
    name, (_, stamp) = NOTE_SETTING, stamps_of("sales/save")
    for note, reason in ((stamp, ""), ("ticket 7", f"{name} is set")):
        session.conf.set(name, note)
        assert reason == why_spark_writes(session, session.range(1).schema, writer)


def test_a_deploy_rejects_what_cannot_be_declared(lake):
    (lake.folder / "files" / "_spark_metadata").mkdir(parents=True)
    lake.session.range(1).write.parquet(lake.path("files"), "append")
    job = lake.deploy("sales", save=calling(print), plain=lambda job: job.to(job.numbers(), "rows"))
    for name in job.queries:
        job.register(name)
    for name, table, reason in (
        ("save", "files", "a streaming query's file sink"),
        ("plain", "rows", "without a foreachBatch"),
    ):
        script = Script("job.py", "", written_tables=lake.declared({name: table}))
        with pytest.raises(InvalidInput, match=reason):
            require_declarable(lake.session, script, job.record(name), [])
