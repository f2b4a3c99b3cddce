"""Records that an aggregation rejects: overflows, large results, late records and times in the future."""

import json
import random
from base64 import b64decode
from dataclasses import replace
from unittest import mock

import pytest

from pipelines.engine.record_size import ResultLimit
from pipelines.plan import EVERY_RECORD, ON_COMMIT, Window, query_from_json, query_to_json, same_plan
from pipelines.sources.resolve import resolved_as
from pipelines.sql import SqlError
from tests.support.sql_run import NOW_MS, SqlRun, query_of, record

STREAM = """CREATE STREAM s (k STRING KEY, t STRING, m DECIMAL(38, 0), o STRUCT<g STRING>)
  WITH (kafka_topic='s', value_format='json');"""
SUM = f"{STREAM} CREATE TABLE q AS SELECT k, SUM(m) AS m, COUNT(*) AS n FROM s GROUP BY k;"
MUCH = 6 * 10**37
HOUR = Window("tumbling", 3_600_000, 3_600_000, 0, 3_600_000)


def noise(size):
    return random.Random(size).randbytes(size // 2).hex()


@pytest.mark.parametrize("emission", [ON_COMMIT, EVERY_RECORD])
@pytest.mark.parametrize("size", [70, 1000])
def test_only_the_records_that_overflow_a_sum_are_dead_letters(emission, size):
    amounts = [MUCH if n in (3, 40, 41, 90) else 1 for n in range(100)]
    records = [record(key, m=amount if key != "ok" else 1) for amount in amounts for key in ("a", "ok", "b")]
    run, last = SqlRun(SUM, emission=emission), {}
    for start in range(0, len(records), size):
        last |= run.batch(records[start : start + size])
    bad, count = [40, 41, 90], 100
    hurt = {"M": MUCH + count - len(bad) - 1, "N": count - len(bad)}
    assert {b"a": hurt, b"b": hurt, b"ok": {"M": count, "N": count}} == last
    assert [(0, 3 * n + place) for n in bad for place in (0, 2)] == run.rejected()
    assert {"aggregation failed: sum does not fit into DECIMAL(38, 0)"} == {each["reason"] for each in run.letters}
    assert {"m": MUCH} == json.loads(b64decode(run.letters[0]["value"]))


def test_a_record_that_fails_in_one_window_counts_in_none():
    run = SqlRun(SUM, window=Window("hopping", 10, 5, 100, 200))
    found = run.batch([record("a", 4, m=MUCH), record("a", 7, m=MUCH), record("a", 8, m=1)])
    assert [(0, {"M": MUCH + 1, "N": 2}), (5, {"M": 1, "N": 1})] == [(key[-1], value) for key, value in found]
    assert [(0, 1)] == run.rejected()


def test_with_on_error_stop_an_overflow_fails_the_batch():
    run = SqlRun(SUM, on_error="stop")
    with pytest.raises(OverflowError, match="sum does not fit"):
        run.batch([record("a", m=MUCH)] * 2)
    assert {} == run.entries


@pytest.mark.parametrize("call", ["COLLECT_LIST(t)", "MAX(t)"])
def test_the_record_that_makes_a_result_too_large_is_a_dead_letter(call):
    run = SqlRun(f"{STREAM} CREATE TABLE q AS SELECT k, {call} AS v, COUNT(*) AS n FROM s GROUP BY k;")
    run.memory.stages[0].results = ResultLimit("q", compressed=4096)
    records = [record(f"k{n % 50}", t="z" + noise(9000) if n % 7 == 0 else "a") for n in range(200)]
    assert 200 - 29 == sum(value["N"] for _, value in run.batch(records))
    assert [(0, n) for n in range(0, 200, 7)] == run.rejected()
    assert all("result is larger than its topic takes" in letter["reason"] for letter in run.letters)


def test_a_full_collection_rejects_its_further_records_without_trying_each():
    run = SqlRun(f"{STREAM} CREATE TABLE q AS SELECT k, COLLECT_LIST(t) AS v FROM s GROUP BY k;")
    run.memory.stages[0].results = limit = ResultLimit("q", plain=1128)
    records = [record("full", t="1234567") for _ in range(20_000)] + [record("other", t="a")]
    with mock.patch.object(ResultLimit, "oversized", autospec=True, side_effect=type(limit).oversized) as checks:
        assert {b"full": {"V": ["1234567"] * 98}, b"other": {"V": ["a"]}} == dict(run.batch(records))
    assert [(0, n) for n in range(98, 20_000)] == run.rejected()
    assert 100 > checks.call_count


def test_attr_of_a_stream_does_not_grow():
    run = SqlRun(f"{STREAM} CREATE TABLE q AS SELECT k, ATTR(t) AS t FROM s GROUP BY k;")
    assert [(b"a", {"T": None})] == run.batch([record("a", t=str(n)) for n in range(1000)])
    assert 50 > len(run.entries[b"a"])


def test_the_record_that_makes_a_state_too_large_is_a_dead_letter():
    run = SqlRun(f"{STREAM} CREATE TABLE q AS SELECT k, ATTR(t) AS t, COUNT(*) AS n FROM s GROUP BY k;")
    run.memory.stages[0].results = ResultLimit("q", compressed=1_048_588)
    texts = [noise(700_000), noise(700_002), "small"]
    assert [(b"a", {"T": None, "N": 2})] == run.batch([record("a", t=text) for text in texts])
    assert [(1, True)] == [(each["offset"], "too large to store" in each["reason"]) for each in run.letters]


def test_a_computed_key_that_is_null_makes_a_dead_letter_with_its_record():
    run = SqlRun(f"{STREAM} CREATE TABLE q AS SELECT o->g AS g, COUNT(*) AS n FROM s WHERE t = 'in' GROUP BY o->g;")
    records = [record(t="in", o={"g": "a"}), record(t="out"), record(t="in")]
    assert [(b"a", {"N": 1})] == run.batch(records)
    assert [("group by key is null", records[2].value)] == [(e["reason"], b64decode(e["value"])) for e in run.letters]


@pytest.mark.parametrize("combined", [True, False])
@pytest.mark.parametrize("on_late", ["dead-letter", "drop", ""])
def test_late_records_are_dead_letters_if_the_plan_says_so(on_late, combined):
    run = SqlRun(SUM, window=Window("tumbling", 10, 10, 5, 100), on_late=on_late, combined=combined)
    first = run.batch([record("a", time) for time in (1, 14, 9, 15, 2, 3, 16)])
    assert [(0, 2), (10, 3)] == [(key[-1], value["N"]) for key, value in first]
    # In this batch, only the committed stream time shows that they are late.
    assert [] == run.batch([record("a", time, partition=1) for time in (4, 5, 6)])
    assert 5 == run.late
    assert ([(0, 4), (0, 5), (1, 0), (1, 1), (1, 2)] if on_late == "dead-letter" else []) == run.rejected()
    assert all(letter["reason"].startswith("late record") and letter["key"] for letter in run.letters)


@pytest.mark.parametrize("bound", [None, 60_000])
def test_a_bound_on_future_time_rejects_the_outlier_and_not_the_records_after_it(bound):
    run = SqlRun(SUM, window=HOUR, on_late="dead-letter", max_future_ms=bound)
    times = [NOW_MS, NOW_MS + 60_000, NOW_MS + 10**11, NOW_MS + 1, NOW_MS + 2]
    counts = [value["N"] for _, value in run.batch([record("a", time) for time in times])]
    assert (([4], [(0, 2)]) if bound else ([2, 1], [(0, 3), (0, 4)])) == (counts, run.rejected())


def planned(properties="", window="WINDOW TUMBLING (SIZE 1 HOUR)"):
    return query_of(f"{STREAM} CREATE TABLE q {properties} AS SELECT k, COUNT(*) AS n FROM s {window} GROUP BY k;")


def test_new_windowed_queries_send_late_records_to_the_dead_letters_unless_they_opt_out():
    plans = [planned(), planned("WITH (on_late='drop', max_future_time='2 MINUTES')"), planned(window="")]
    stored = [query_from_json(query_to_json(plan)) for plan in plans]
    assert [("dead-letter", None), ("drop", 120_000), ("", None)] == [(q.on_late, q.max_future_ms) for q in stored]


def test_the_same_sql_leaves_a_plan_that_drops_late_records_as_it_is():
    deployed = replace(planned(), on_late="")
    assert "on_late" not in query_to_json(deployed)
    assert same_plan(resolved_as(planned(), deployed), deployed)
    assert not same_plan(resolved_as(planned("WITH (on_late='dead-letter')"), deployed), deployed)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("WITH (on_late='drop')", ""), "ON_LATE applies only to a query with a WINDOW"),
        (("WITH (max_future_time='1 HOUR')", ""), "MAX_FUTURE_TIME applies only"),
        (("WITH (on_late='keep')",), "ON_LATE must be 'dead-letter' or 'drop'"),
        (("WITH (max_future_time='soon')",), "MAX_FUTURE_TIME 'soon' is not a duration"),
    ],
)
def test_wrong_lateness_properties_are_rejected(arguments, message):
    with pytest.raises(SqlError, match=message):
        planned(*arguments)
