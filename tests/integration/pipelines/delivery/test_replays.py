"""A replay has every row that it has on Spark, and no more duplicates. Each `run` is a new process."""

import os
from functools import partial

import pytest
from pyspark.sql import functions as F

from pipelines.tables.writes.rows import MaterializedRows
from tests.support.delivery.targets import Delta, Files, Table, Topic
from tests.support.sinks import numbers

FULL = ("keyed", "mariadb", "mysql", "delta", "kafka", "postgres")


@pytest.fixture(params=["files", *(pytest.param(name, marks=pytest.mark.full) for name in FULL)])
def target(request, session, tmp_path, unique):
    kind, fixture = request.param, request.getfixturevalue
    if kind == "files":
        return Files(tmp_path / "out")
    if kind == "delta":
        return Delta(session, tmp_path / "out")
    if kind == "kafka":
        return Topic(fixture("kafka"), unique)
    if kind == "keyed":
        return Table(fixture("mysql"), unique, ", id serial PRIMARY KEY")
    return Table(fixture(kind), unique)


def appending(target, *conditions, **options):
    def function(frame, _batch_id):
        for condition in conditions:
            target.append(frame.where(condition), **options)

    return function


def test_an_append_is_recognized_by_its_rows(run, target):
    run(appending(target, "n = 0", "n = 1"), 0)
    # Another order, a write left out, and rows that are written twice.
    run(appending(target, "n > 1", "n = 1", "n = 1", "n = 0"), 0)
    assert [0, 1, 1, 2, 3] == target.current()
    run(appending(target, "n = 1", "n = 1"), 0)
    assert ([0, 1, 1, 2, 3], 0) == (target.current(), run.repeats)


@pytest.mark.parametrize("change", ["delete", "close"])
def test_an_append_is_repeated_if_one_of_its_rows_has_changed(run, target, change):
    def function(frame, _batch_id):
        getattr(target, change)(3)
        target.append(frame)

    run(appending(target, "true"), 0)
    run(function, 0)
    assert ([0, 0, 1, 1, 2, 2, 3], 1) == (target.current(), run.repeats)


def test_timestamps_and_random_columns_do_not_make_a_replayed_append_look_new(run, target):
    def function(frame, _batch_id, rows="n < 2"):
        stamped = frame.withColumn("loaded", F.current_timestamp()).where(rows)
        target.append(stamped.withColumn("tag", F.concat(F.expr("uuid()"), F.rand().cast("string"))))

    run(function, 0, 0)
    assert ([0, 1], 0) == (target.current(), run.repeats)
    run(partial(function, rows="n >= 2"), 0)
    assert ([0, 1, 2, 3], 1) == (target.current(), run.repeats)


def test_deleted_rows_stay_deleted_if_restore_deleted_is_off(run, target):
    options = {"rollforward.restoreDeleted": "false"}
    run(appending(target, "n < 2", **options), 0)
    target.delete(0)
    run(appending(target, "n >= 2", "n < 2", **options), 0)
    assert [1, 2, 3] == target.current()


def test_a_batch_that_was_half_written_in_version_1(run, session, target):
    target.append_as_released(session.range(0, 2, 1, 2).toDF("n"), 0)
    run(appending(target, "n >= 2", "n < 2"), 0)
    assert ([0, 1, 2, 3], 0) == (target.current(), run.repeats)
    target.close(1)
    run(appending(target, "n < 2"), 0)
    assert [0, 0, 1, 2, 3] == target.current()


def test_a_function_that_reads_its_own_target(run, kill_at, session, tmp_path):
    path = str(tmp_path / "out")

    def save(batch, _batch_id):
        new = batch.where("n < 2")
        if os.path.exists(path):
            new = new.join(session.read.parquet(path), "n", "left_anti")
        if not new.isEmpty():
            new.write.mode("append").parquet(path)
        batch.where("n >= 2").write.mode("append").parquet(path)

    kill_at("write.done", lambda: run(save, 0))
    run(save, 0, 0)
    assert [0, 1, 2, 3] == numbers(session.read.parquet(path))


def test_a_function_that_removes_older_files_after_its_append(run, kill_at, tmp_path):
    target = Files(tmp_path)

    def save(batch, _batch_id):
        older = list(tmp_path.glob("*.parquet"))
        target.append(batch)
        for file in older:
            file.unlink()

    kill_at("write.done", lambda: run(save, 0))
    run(save, 0)
    assert [0, 1, 2, 3] == target.current()


@pytest.mark.full
def test_a_function_that_closes_older_rows_after_its_append(run, kill_at, database, unique):
    target = Table(database, unique, ", id serial PRIMARY KEY")

    def save(batch, _batch_id):
        ((last,),) = database.sql(f"SELECT COUNT(*) FROM {unique}")
        target.append(batch)
        database.sql(f"UPDATE {unique} SET is_open = 0 WHERE id <= {last}")

    kill_at("write.done", lambda: run(save, 0))
    run(save, 0)
    assert ([0, 1, 2, 3], [(8,)]) == (target.current(), database.sql(f"SELECT COUNT(*) FROM {unique}"))


@pytest.mark.full
def test_a_random_key_that_two_targets_share_stays_consistent(run, kill_at, session, tmp_path):
    orders, items = str(tmp_path / "orders"), str(tmp_path / "items")

    def save(batch, _batch_id):
        keyed = batch.withColumn("id", F.expr("uuid()"))
        keyed.write.parquet(orders, "append")
        keyed.select("id").write.parquet(items, "append")

    kill_at("write.done", lambda: run(save, 0))
    run(save, 0, 0)
    found = session.read.parquet(items).join(session.read.parquet(orders), "id")
    assert ([0, 1, 2, 3], 1) == (numbers(found), run.repeats)


@pytest.mark.full
def test_rows_are_computed_once_and_then_freed(run, session, tmp_path):
    calls = session.sparkContext.accumulator(0)

    @F.udf("long")
    def counted(n):
        calls.add(1)
        return n

    cached = session.sparkContext._jsc.getPersistentRDDs().keySet().toString()
    run(lambda frame, _: Files(tmp_path).append(frame.select(counted("n").alias("n"))), 0)
    assert (4, [0, 1, 2, 3]) == (calls.value, Files(tmp_path).current())
    assert session.sparkContext._jsc.getPersistentRDDs().size() <= len(cached.strip("[]").split())


def fingerprint(session, query):
    rows = MaterializedRows(
        session.sql(query.replace("FROM t", "FROM (SELECT id n, id + 9 m FROM range(0, 40, 1, 1))"))
    )
    try:
        assert session.sql(query.replace("FROM t", "FROM (SELECT 1L n, 1L m)")).dtypes == rows.frame.dtypes
        return rows.fingerprint
    finally:
        rows.close()


@pytest.mark.full
@pytest.mark.parametrize(
    "query",
    [
        "SELECT n, now(), date_format(current_timestamp(), 'ss.SSSSSS'), uuid(), randn() FROM t ORDER BY rand()",
        "SELECT upper(v) FROM (SELECT to_json(struct(n, id)) v FROM (SELECT n, uuid() id FROM t) WHERE n > 1)",
        "SELECT v, n, id FROM (SELECT n, concat(n, uuid()) v FROM t) LEFT JOIN range(2)",
        "SELECT n % 2, count(*), now() FROM t GROUP BY 1",
        "SELECT n, uuid() FROM t UNION ALL SELECT m, uuid() FROM t",
        "SELECT map(n, array(m)), parse_json('{}'), null, interval 1 day, timestamp_ntz'2020-01-01', n, n FROM t",
    ],
)
def test_equal_fingerprints(session, query):
    assert fingerprint(session, query) == fingerprint(session, query)


@pytest.mark.full
@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("SELECT n FROM t WHERE rand() < 0.5", None),
        ("SELECT n FROM (SELECT n, rand() r FROM t) ORDER BY r LIMIT 20", None),
        ("SELECT sum(r) FROM (SELECT n * rand() r FROM t)", None),
        ("SELECT concat(n, uuid()) v FROM t WHERE n < 2", "SELECT concat(n, uuid()) v FROM t WHERE n > 37"),
        ("SELECT concat('a', now()) v FROM t", "SELECT concat('b', now()) v FROM t"),
        ("SELECT n a, bigint(null) b FROM t", "SELECT bigint(null) a, n b FROM t"),
        ("SELECT array(timestamp_micros(1)) v", "SELECT array(timestamp_micros(2)) v"),
        ("SELECT 1 v FROM t", "SELECT 1 v FROM t LIMIT 38"),
    ],
)
def test_different_fingerprints(session, one, other):
    assert fingerprint(session, one) != fingerprint(session, other or one)


@pytest.mark.full
def test_a_cached_frame_is_written_with_its_cached_stamps(session):
    cached = session.range(3).select(F.concat("id", F.current_timestamp()).alias("v")).cache()
    before, rows = cached.collect(), MaterializedRows(cached)
    assert before == rows.frame.collect()
    rows.close()
    cached.unpersist()
