"""Backfills through a query's own function, and those that start where an earlier one found the range to begin."""

import json
from collections import Counter
from dataclasses import replace

import pytest
from pyspark.sql import functions as F

from pipelines.backfill.scripts.analysis import with_backfill
from pipelines.backfill.scripts.declarations import require_declared
from pipelines.delivery.once import run_once
from pipelines.plan.periods import HOUR_MS
from pipelines.scripts.deployment.variables import Secrets
from pipelines.tables.writer import Writer
from statestore.errors import InvalidInput, Unavailable
from tests.support.backfill.script_in_memory import DELTA, UPDATES, MemoryScript, orders, script_query
from tests.support.pyspark_jobs.oracle import START_MS, kafka_orders, order

full = pytest.mark.full
FIRST_MS = -(-START_MS // HOUR_MS) * HOUR_MS
APPENDS = replace(UPDATES, output_mode="append")
VERSION = "spark.databricks.delta.write.txnAppId"


def at(hour, number, **fields):
    return order(number, (FIRST_MS - START_MS) // 60_000 + 60 * hour + 1, **fields)


def hours(start, end):
    return FIRST_MS + start * HOUR_MS, FIRST_MS + end * HOUR_MS


def calling(function, mode="append"):
    return Writer("foreachBatch", output_mode=mode, function=function)


class Upserts(MemoryScript):
    """A query whose function keeps the last column under the others but `ts`. `history` has each key's values."""

    def __init__(self, frame, mode, *time_columns, **options):
        super().__init__(frame, calling(self.save, mode), *time_columns, idempotent=("q",), **options)
        self.history, self.calls, self.fails_at = {}, [], None

    def save(self, frame, batch_id):
        if len(self.calls) == self.fails_at:
            raise ConnectionError("password=hunter2")
        self.calls.append((batch_id, frame.count()))
        self.deliver(frame.toArrow())

    def deliver(self, rows):
        for row in rows.to_pylist():
            *key, value = (each for name, each in row.items() if name != "ts")
            self.history.setdefault(tuple(key), []).append(value)

    def table(self):
        return {key: values[-1] for key, values in self.history.items()}


def sums(session, *window):
    rows = orders(session).withWatermark("ts", "2 hours")
    groups = rows.groupBy(F.window("ts", *window), "shop").agg(F.sum("qty").alias("qty"))
    return groups.selectExpr("window.start AS hour", "shop", "qty")


def test_no_group_gets_an_older_value_while_live_batches_update_it(session):
    script, sent = Upserts(sums(session, "1 hour"), "update", page=2), Counter()

    def send(*some_hours):
        sent.update((hour, shop) for hour in some_hours for shop in "abc")
        script.run([at(hour, 1, shop=shop, qty=1) for hour in some_hours for shop in "abc"])

    def between():
        if len(script.calls) == 1:
            send(9)

    for each in ((0, 1, 9), (9,), (0, 1, 1)):
        send(*each)
    counts = script.backfill(*hours(1, 10), between=between)
    assert list(counts.to_json()) == ["tasks", "records", "sent", "state", "slices"]
    assert all(values == sorted(values) for values in script.history.values())
    found = {
        ((int(hour.timestamp()) * 1000 - FIRST_MS) // HOUR_MS, shop): qty
        for (hour, shop), qty in script.table().items()
    }
    assert found == {key: count if key[0] else 1 for key, count in sent.items()}
    ids, sizes = zip(*script.calls, strict=True)
    assert (max(ids) < 0, len(set(ids)), max(sizes) <= 2, sum(sizes)) == (True, counts.slices, True, counts.sent)


@full
def test_an_aggregate_without_a_time_gets_all_groups_and_their_state_corrected(session):
    def totals(factor):
        return orders(session).withColumn("qty", F.col("qty") * factor).groupBy("shop").agg(F.sum("qty").alias("qty"))

    script = Upserts(totals(2), "update")
    script.run([at(0, 1, shop="a", qty=1), at(5, 2, shop="b", qty=2)])
    script.deploy(totals(10))
    assert (script.backfill(*hours(5, 6), dry_run=True).sent, script.calls) == (2, [])
    assert script.backfill(*hours(5, 6)).state == 2
    script.run([at(6, 3, shop="a", qty=1)])
    assert script.table() == {("a",): 20, ("b",): 20}


@full
def test_rows_without_state_are_sent_in_order_up_to_the_live_position_also_after_a_failure(session):
    def rows(factor):
        return orders(session).select("ts", "id", (F.col("qty") * factor).alias("qty"))

    script = Upserts(rows(2), "append", "ts", page=2, chunk=3)
    # The last record of key 3 has a time before the range.
    given = [(0, 1, 1), (1, 2, 2), (1, 3, 3), (2, 4, 4), (2, 2, 5), (0, 3, 6), (3, 4, 7)]
    script.run([at(hour, key, qty=qty) for hour, key, qty in given])
    script.deploy(rows(10))
    script.fails_at = 1
    with pytest.raises(Unavailable, match="function failed") as failure:
        script.backfill(*hours(1, 2))
    assert "hunter2" not in str(failure.value)
    assert script.table()[2,] == 20

    def between():
        if len(script.calls) == 2:
            script.run([at(4, 4, qty=8)])

    script.fails_at, script.around = None, replace(script.around, unfinished_ms=hours(1, 2)[0])
    script.backfill(*hours(3, 4), between=between)
    assert script.table() == {(1,): 2, (2,): 50, (3,): 60, (4,): 80}


@full
def test_an_append_or_an_own_transaction_is_rejected_even_if_the_function_catches_the_error(session, tmp_path):
    def appends(batch, _number):
        try:
            batch.distinct().write.parquet(str(tmp_path / "out"), "append")
        except InvalidInput:
            print("ignored")

    def merges(batch, _number):
        batch.sparkSession.conf.set(VERSION, "mine")

    for function, error in ((appends, "appends to"), (merges, "txnVersion")):
        script = MemoryScript(orders(session), calling(function), idempotent=("q",))
        script.run([at(0, 1)])
        with pytest.raises(InvalidInput, match=error):
            script.backfill(*hours(0, 1))
    assert not (tmp_path / "out").exists()


def upsert(batch, _number):
    print(batch.collect())


def append(batch, _number):
    batch.write.save("/nowhere", "delta", "append")


def versioned(batch, number):
    set_version(batch.sparkSession, number)


def set_version(session, number):
    session.conf.set("spark.databricks.delta.write.txnVersion", number)


def once(batch, _number):
    run_once(None, print)


def skipping(batch, number):
    if number > len(VERSION):
        upsert(batch, number)


def hourly(session):
    return sums(session, "1 hour")


def as_json(rows):
    return rows.select(F.to_json(F.struct("*")).alias("value"))


def distinct(session):
    return orders(session).drop("sent").withWatermark("ts", "1 hour").dropDuplicates(["id", "ts"])


@full
@pytest.mark.parametrize(
    ("build", "writer", "into", "error"),
    [
        (orders, calling(append), "", "function append appends its rows"),
        (orders, calling(versioned), "", "function versioned sets Delta's txnVersion"),
        (orders, calling(once), "", "function once calls run_once"),
        (orders, calling(skipping), "", "function skipping compares its batch id"),
        (orders, DELTA, "", "no foreachBatch function"),
        (hourly, calling(upsert, "complete"), "", "complete mode"),
        (lambda s: hourly(s).drop("hour"), calling(upsert, "update"), "", "do not identify their groups"),
        (distinct, calling(upsert), "", "an aggregate's groups"),
        (hourly, calling(upsert, "update"), "again", "its rows change"),
        (lambda s: orders(s).select("id"), DELTA, "again", "time column is not known"),
        (orders, DELTA, "orders", "uses that destination"),
        (orders, DELTA, "delta:/nowhere", "uses that destination"),
    ],
    ids=range(12),
)
def test_deploy_rejects_a_declaration_that_cannot_hold(session, build, writer, into, error):
    query = script_query(build(session), writer, **({"destinations": {"q": into}} if into else {"idempotent": ("q",)}))
    with pytest.raises(InvalidInput, match=error):
        require_declared(query.script, [with_backfill(query, Secrets()).record])


def with_bad_times(session):
    """In ANSI mode the cast would fail on the records that the filter removes."""
    text = F.get_json_object(F.col("value").cast("string"), "$.ts")
    return kafka_orders(session, raw=True).where(text != "soon").select(text.cast("timestamp").alias("ts"))


@pytest.mark.parametrize(
    ("build", "writer", "options", "rows"),
    [
        (with_bad_times, DELTA, {}, 5),
        pytest.param(lambda s: sums(s, "2 hours", "1 hour"), DELTA, {}, 1, marks=full),
        pytest.param(lambda s: as_json(distinct(s)), APPENDS, {"destination": "again"}, 5, marks=full),
    ],
    ids=["stateless", "sliding windows", "destination"],
)
def test_a_repeated_backfill_reads_no_more_with_ten_times_the_history(session, build, writer, options, rows):
    outliers = [replace(at(0, 0), value=json.dumps({"ts": each}).encode()) for each in ("soon", None)]
    read = []
    for history in (10, 100):
        script = MemoryScript(build(session), writer)
        script.run([*outliers, *(at(hour, key, shop="a", qty=1) for hour in range(history + 6) for key in range(4))])
        assert script.backfill(*hours(history, history + 1), **options).records > 4 * history
        script.run([at(history, 7, shop="a", qty=1)])
        again = script.backfill(*hours(history, history + 1), **options)
        read.append(again.records)
        script.live.indexes.clear()
        whole = script.backfill(*hours(history, history + 1), **options)
        assert (again.keys, whole.equal, whole.added, whole.removed) == (rows, rows, 0, 0)
    assert read == [25, 25]
