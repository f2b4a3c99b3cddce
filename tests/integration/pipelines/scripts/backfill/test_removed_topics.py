"""Which ranges a backfill leaves alone after a topic was removed from its query."""

from datetime import datetime

import pytest
from pyspark.sql import functions as F

from pipelines.backfill.scripts.analysis import analysed
from pipelines.backfill.scripts.removed_results import RemovedResults
from pipelines.delivery.writer import Writer
from statestore.errors import InvalidInput
from tests.support.backfill.script_in_memory import DELTA, orders, script_query

pytestmark = pytest.mark.full
UPSERTS = Writer("foreachBatch", output_mode="update", function=print)


def seconds(time):
    return int(datetime.fromisoformat(f"2026-03-{time}Z").timestamp())


def week_ends(session):
    weeks = orders(session).withWatermark("ts", "1 hour").groupBy(F.window("ts", "7 days")).count()
    return weeks.select(F.col("window.end").alias("ts"), "count")


def joined(session, bound=""):
    left, right = (orders(session, name).withWatermark("ts", "1 hour").alias(name) for name in "or")
    return left.join(right, F.expr(f"o.id = r.id {bound}")).select("r.ts")


@pytest.mark.parametrize(
    ("build", "writer", "first"),
    [
        (lambda s: orders(s).selectExpr("sent AS ts"), DELTA, "01T13:00"),
        (lambda s: orders(s).select("ts"), DELTA, "02T03:00"),
        (lambda s: orders(s).selectExpr("date(ts) AS ts"), DELTA, "03T00:00"),
        (week_ends, DELTA, "09T03:00"),
        (lambda s: joined(s, "AND r.ts BETWEEN o.ts AND o.ts + INTERVAL 3 DAYS"), DELTA, "05T03:00"),
        (joined, DELTA, None),
        (lambda s: orders(s).select("id"), UPSERTS, "01T13:00"),
        (lambda s: orders(s).groupBy("shop").count(), UPSERTS, None),
    ],
    ids=["timestamp", "payload", "date", "window's end", "join", "unbounded join", "function", "all groups"],
)
def test_the_first_range_that_has_none_of_its_results(session, build, writer, first):
    removed = {"q": (("old", "id", seconds("01T10:30") * 1000),)}
    query = script_query(build(session), writer, removed_topics=removed, idempotent=("q",) * (writer is UPSERTS))
    results = RemovedResults.of(query, analysed(query, ["ts"]))
    with pytest.raises(InvalidInput, match="no longer reads") as refused:
        results.require_none_from(seconds(first or "31T00:00") - 1)
    assert (f"2026-03-{first} or later" if first else "--start-fresh q") in refused.value.hint
    if first:
        results.require_none_from(seconds(first))
