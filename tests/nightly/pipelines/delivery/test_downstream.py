"""`rewind --downstream`: each reader of a restored Delta table gets every good row once, and no undone row.

The cases that `tests/integration/pipelines/delivery/test_downstream.py` has no time for.
"""

from datetime import UTC, datetime
from unittest.mock import patch

import pytest
from pyspark.sql import functions as F

from ops.undo import rewind
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms
from tests.integration.pipelines.delivery.test_downstream import TOTALS, Chain, bronze, feed, rejected

WITH_FEED = "TBLPROPERTIES (delta.enableChangeDataFeed = true)"


def copy(source, target, **options):
    return lambda job: job.to(job.stream(source, **options), target)


def timed(rows):
    return rows.withColumn("at", F.timestamp_seconds("n")).withWatermark("at", "1 second").dropDuplicates()


def test_a_chain_is_rewound_to_after_its_replay_and_to_before_both_rewinds(lake):
    chain = Chain(lake)
    chain.process(1, 2)
    feed(chain.bronze, 11)
    then = now_ms()
    chain.process(2, 3, factor=100)
    chain.bronze.rewind(at_ms=then, downstream=True)
    chain.process()
    assert ([1, 2, 2, 3, 11], [1, 2, 3, 11], [(1, 12), (2, 2), (3, 3)]) == chain.rows()

    for at_ms in (now_ms(), then):
        chain.process(5, factor=100)
        chain.bronze.rewind(at_ms=at_ms, downstream=True)
        chain.process()
    assert ([1, 2, 2, 3, 5, 5, 11], [1, 2, 3, 5, 11], [(1, 12), (2, 2), (3, 3), (5, 5)]) == chain.rows()


def test_a_reader_that_stays_stopped_through_two_rewinds_passes_both_gaps(lake):
    source = lake.deploy("bronze", q=bronze)
    reader = lake.deploy("silver", q=lambda job: job.to(job.stream("bronze").dropDuplicates(), "silver"))
    feed(source, 1)
    reader.run()
    for value in (2, 3):
        then = now_ms()
        feed(source, value, factor=100)
        source.rewind(at_ms=then, downstream=True)
        source.run()
    reader.run()
    assert [1, 2, 3] == lake.rows("silver")


def test_readers_of_changes_see_no_undone_update_and_no_surplus_key(lake):
    lake.create("totals", TOTALS, WITH_FEED)
    add = lambda job: job.numbers().writeStream.foreachBatch(lambda batch, _: lake.add_to("totals", batch))  # noqa: E731
    totals = lake.deploy("totals", q=add, writes={"q": "totals"})

    def changes(job):
        rows = job.stream("totals", readChangeFeed=True, startingVersion=0)
        return job.to(rows.selectExpr("k", "n", "_change_type AS kind"), "changes")

    readers = lake.deploy("readers", changes=changes, appends=copy("totals", "appends", skipChangeCommits=True))
    feed(totals, 1)
    readers.run()
    feed(totals, 11)
    then = now_ms()
    for values in ((3,), (7,), (17,)):
        feed(totals, *values, factor=3)
        readers.run()
    rejected(lake, totals, r"readers\.appends: it sets skipChangeCommits", at_ms=then, downstream=True)
    totals.rewind(at_ms=then, downstream=True, allow_differences=[f"{readers.name}.appends"])
    totals.run()
    readers.run()

    assert [(1, 12), (3, 3), (7, 24)] == lake.rows("totals", "k", "n")
    inserted = [(3, 3, "insert"), (7, 24, "insert")]
    updated = [(1, 1, "insert"), (1, 1, "update_preimage"), (1, 12, "update_postimage")]
    assert [*updated, *inserted] == lake.rows("changes", "k", "n", "kind")
    assert [(1, 1), (3, 3), (7, 24)] == lake.rows("appends", "k", "n")


def test_readers_that_are_paused_began_late_or_have_never_run(lake):
    source, began = lake.deploy("bronze", q=bronze), datetime.now(UTC).isoformat()
    feed(source, 1)
    starts = {"zero": {"startingVersion": 0}, "undone": {"startingVersion": 3}, "timed": {"startingTimestamp": began}}
    never = {name: copy("bronze", name, skipChangeCommits=True, **options) for name, options in starts.items()}
    never["snapshot"] = copy("bronze", "snapshot")
    never["stateful"] = lambda job: job.to(job.stream("bronze", startingVersion=0).dropDuplicates(), "stateful")

    def failing(job):
        return job.to(job.stream("bronze").selectExpr("if(n < 100, n, raise_error('too large')) AS n"), "failing")

    readers = lake.deploy(
        "readers", paused=copy("bronze", "paused"), late=copy("bronze", "late"), failing=failing, **never
    )
    readers.run("paused")
    for name in never:
        readers.register(name)
    feed(source, 2)
    then = now_ms()
    feed(source, 3, factor=100)
    feed(source, 4, factor=100)
    readers.run("late")
    with pytest.raises(Exception, match="too large"):
        readers.run("failing")

    (plan,) = source.rewind(at_ms=then, downstream=True).plan.downstream
    assert {"late": -1, "failing": -1} == {each.query: each.point.batch for each in plan.queries}
    source.run()
    readers.run()
    expected = {name: [1, 2, 3, 4] for name in readers.queries} | {"undone": [3, 4]}
    assert expected == {name: lake.rows(name) for name in readers.queries}


def test_a_diamond_within_one_script_and_a_rewind_of_its_middle(lake):
    def both(job):
        return job.to(job.stream("left").union(job.stream("right")), "both")

    job = lake.deploy("diamond", bronze=bronze, left=copy("bronze", "left"), right=copy("bronze", "right"), both=both)
    feed(job, 1)
    job.send("2")
    job.run("bronze", "left")
    job.replace(factor=1)
    feed(job, 3, factor=100)
    job.rewind(before_revision=2, downstream=True)
    job.run()
    assert [1, 1, 2, 2, 3, 3] == lake.rows("both")

    plan = job.rewind(before_revision=2, queries=["right"], downstream=True).plan
    assert ["right", "both"] == [each.query for each in plan.queries]
    job.run()
    assert [1, 1, 2, 2, 3, 3] == lake.rows("both")


def test_a_watermark_gets_the_replay_in_whole_commits(lake, unique):
    def by_name(job):
        return job.to(timed(job.session.readStream.option("maxFilesPerTrigger", 1).table(unique)), "gold")

    # Each row gets a file, the later ones first.
    source = lake.deploy("bronze", q=lambda job: job.to(job.numbers().repartitionByRange(8, F.desc("n")), "bronze"))
    feed(source, 10)
    silver = lake.deploy("silver", q=copy("bronze", "silver", maxFilesPerTrigger=1))
    silver.run()
    lake.session.sql(f"CREATE TABLE {unique} USING delta LOCATION '{lake.path('silver')}'")
    gold = lake.deploy(
        "gold", q=by_name, union=lambda job: job.to(timed(job.stream("silver").union(job.stream("bronze"))), "u")
    )
    gold.run()
    then = now_ms()
    feed(source, 20, 30, 40, 50, 60, factor=100)

    rejected(lake, source, rf"{gold.name}\.union: it has a watermark", at_ms=then, downstream=True)
    source.rewind(at_ms=then, downstream=True, allow_differences=[f"{gold.name}.union"])
    source.run()
    silver.run()
    gold.run("q")
    assert [10, 20, 30, 40, 50, 60] == lake.rows("gold")


def test_a_reader_with_undone_rows_does_not_start_until_an_abandoned_rewind_is_repeated(lake, kill_at):
    source = lake.deploy("bronze", q=bronze)
    reader = lake.deploy("silver", q=copy("bronze", "silver", skipChangeCommits=True))
    feed(source, 1)
    reader.run()
    then = now_ms()
    feed(source, 2, factor=100)
    reader.run()
    kill_at("rewind.sink-restored", lambda: source.rewind(at_ms=then, downstream=True))
    assert rewind.abandon(lake.settings, reader.registry, reader.name)
    assert source.row.rewind is None and reader.row.rewind is None
    with pytest.raises(InvalidInput, match="has read rows that a rewind has removed"):
        reader.run()
    source.rewind(at_ms=then, downstream=True)
    source.run()
    reader.run()
    assert [1, 2] == lake.rows("silver")


def test_a_reader_gets_what_another_writer_has_appended_during_the_rewind(lake, kill_at):
    source, reader = lake.deploy("bronze", q=bronze), lake.deploy("silver", q=copy("bronze", "silver"))
    feed(source, 1)
    reader.run()
    then = now_ms()
    feed(source, 2, factor=100)
    kill_at("rewind.planned", lambda: source.rewind(at_ms=then, downstream=True))
    lake.session.sql(f"INSERT INTO {lake.sql_name('bronze')} VALUES (7)")
    source.rewind()
    source.run()
    # As for a long log.
    with patch("pipelines.spark.many_files._NAMES_MAX", 2):
        reader.run()
    assert [1, 2, 7] == lake.rows("bronze") == lake.rows("silver")


@pytest.mark.parametrize("kind", ["files", "late version", "function", "watermark", "schema"])
def test_one_reader_that_cannot_go_back_rejects_the_whole_plan(lake, kind):
    def appending(job):
        return job.numbers().writeStream.foreachBatch(
            lambda batch, _: batch.write.save(lake.path("bronze"), "delta", "append")
        )

    source = (
        lake.deploy("bronze", q=appending, writes={"q": "bronze"})
        if kind == "watermark"
        else lake.deploy("bronze", q=bronze)
    )
    feed(source, 1)
    then = now_ms()
    for value in (2, 3):
        feed(source, value, factor=100)
    query, reason = {
        "files": (
            lambda job: job.to(job.session.readStream.schema("n LONG").parquet(lake.path("bronze")), "x"),
            "file source",
        ),
        "late version": (copy("bronze", "x", startingVersion=2), "no restore point from before"),
        "function": (lambda job: job.stream("bronze").writeStream.foreachBatch(print), r"twice.*reader\.q"),
        "watermark": (lambda job: job.to(timed(job.stream("bronze")), "x"), "in several commits that overlap"),
        "schema": (lambda job: copy("bronze", "x", schemaTrackingLocation=job.checkpoint("q"))(job), "schemaTracking"),
    }[kind]
    lake.deploy("reader", q=query).run()
    rejected(lake, source, reason, at_ms=then, downstream=True)
