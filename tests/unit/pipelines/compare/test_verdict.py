"""Comparing the rows that two sides have left on disk, and the report of it. No JVM is needed."""

import io
import json
import random
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal

import fastavro
import pyarrow as pa
import pytest

from ops.cli.compare_report import as_json, as_text
from ops.scripts.compare import Comparison
from pipelines.compare import rows
from pipelines.compare.case import DEDUPLICATION, TIMED_DEDUPLICATION, Avro, Candidates, Case, Choice, Column, Rule, Run
from pipelines.compare.row_files import save_batches
from pipelines.compare.verdict import DIFFERENT, NOT_COMPARED, SAME, judge

KEY, COUNT = Column("key"), Column("count")
SUM = Column("sum", Rule.APPROXIMATE, "sum()")
FIRST = Column("first").depending_on(Choice("first()"))
NOW = Column("now", Rule.VOLATILE, "now()")
LIST = Column("list", Rule.UNORDERED, "collect_list()")


@pytest.fixture
def case(tmp_path_factory):
    """Make a case from its columns and each side's rows, by trigger."""

    def run(triggers):
        folder = tmp_path_factory.mktemp("rows")
        for number, some in enumerate(triggers):
            columns = [pa.array(values) for values in zip(*some, strict=True)]
            save_batches(
                folder, number, [pa.record_batch(columns, list(map(str, range(len(columns)))))] if some else []
            )
        return Run(folder, (0,) * len(triggers), seconds=0.5, memory_bytes=2**30)

    def make(columns, spark, here, **fields):
        bounds = tuple({("orders", 0): 1000 * number} for number in range(len(spark) + 1))
        return Case(0, "totals", "", bounds, tuple(columns), spark=run(spark), here=run(here), **fields)

    return make


def test_the_same_rows_in_another_order_are_the_same(case, monkeypatch):
    monkeypatch.setattr(rows, "_BUCKET_ROWS", 10)
    theirs = [(f"k{number % 40}", number % 7) for number in range(300)]
    result = judge(case([KEY, COUNT], [theirs], [random.Random(1).sample(theirs, 300)]))
    assert (result.verdict, result.rows.same_rows, result.left_out, result.relaxed) == (SAME, 300, {}, {})


@pytest.mark.parametrize(
    ("spark", "here"),
    [
        ([[("a", 1), ("a", 1)]], [[("a", 1)]]),
        ([[("a", 1)]], [[("a", 1), ("a", 1)]]),
        ([[("a", 1)], []], [[], [("a", 1)]]),
        ([[("a", 1)]], [[("a", 1)], [("b", 1)]]),
        ([[("a", 1), ("b", 2)]], [[("a", 2), ("b", 1)]]),
        ([[("a", 0.0)]], [[("a", -0.0)]]),
        ([[("a", 0.1)]], [[("a", 0.1 + 1e-16)]]),
        ([[("", 1)]], [[(None, 1)]]),
        ([[("a", [1, 2])]], [[("a", [2, 1])]]),
        ([[("a", Decimal("1.10"))]], [[("a", Decimal("1.11"))]]),
        (
            [[("a", pa.scalar(2**61, pa.timestamp("us", "UTC")))]],
            [[("a", pa.scalar(2**61 + 1, pa.timestamp("us", "UTC")))]],
        ),
    ],
)
def test_any_other_rows_differ(case, spark, here):
    assert judge(case([KEY, COUNT], spark, here)).verdict == DIFFERENT


def test_nan_and_an_instant_in_two_zones_are_the_same(case):
    def row(zone):
        nested = pa.list_(pa.struct({"at": pa.timestamp("us", zone)}))
        return float("nan"), pa.scalar([{"at": datetime(2026, 1, 1, tzinfo=UTC)}, None], nested)

    assert judge(case([KEY, COUNT], [[row("Asia/Tokyo")]], [[row("UTC")]])).verdict == SAME


@pytest.mark.parametrize(
    ("column", "theirs", "ours", "verdict"),
    [
        (SUM, 0.1 + 0.2 + 0.3, 0.3 + 0.2 + 0.1, SAME),
        (SUM, 1e-17, -1e-17, NOT_COMPARED),
        (SUM, 3e-10, 6e-10, NOT_COMPARED),
        (SUM, 3e-10, 3e-10 * (1 + 1e-12), SAME),
        (SUM, 1.0, 1.00000001, DIFFERENT),
        (SUM, 1.0, float("nan"), DIFFERENT),
        (SUM, 1.0, None, DIFFERENT),
        (SUM, b"shop 7: 1.0E10", b"shop 7: 9.999999999999998E9", SAME),
        (SUM, "70000000001: 1.5", "70000000002: 1.5", DIFFERENT),
        (replace(SUM, is_rounded=True), 1.14, 1.15, DIFFERENT),
        (replace(SUM, is_rounded=True), 10**17, 10**17 + 16, SAME),
        (LIST, [1, 2, 2], [2, 1, 2], SAME),
        (LIST, [1, 2, 2], [1, 1, 2], DIFFERENT),
    ],
)
def test_a_relaxed_column_is_named_and_still_compared(case, column, theirs, ours, verdict):
    result = judge(case([KEY, column], [[("a", theirs)]], [[("a", ours)]]))
    assert (result.verdict, list(result.relaxed)) == (verdict, [column.name])


@pytest.mark.parametrize(("other", "verdict"), [(2.5, SAME), (2.6, DIFFERENT)])
def test_a_sum_that_cancels_out_is_judged_by_the_size_of_the_other_sums(case, other, verdict):
    theirs, ours = [("a", 0.1 + 0.2 - 0.3), ("b", 2.5)], [("a", 0.1 - 0.3 + 0.2), ("b", other)]
    assert judge(case([KEY, SUM], [theirs], [ours])).verdict == verdict


def test_sums_without_a_key_are_paired_by_size(case):
    theirs = [(number / 7,) for number in range(50)]
    ours = [(value * (1 + 1e-12),) for (value,) in reversed(theirs)]
    assert judge(case([SUM], [theirs], [ours])).verdict == SAME
    assert judge(case([SUM], [theirs], [ours[:20] + ours[21:]])).rows.same_rows == 49


def test_a_rounding_error_in_one_sum_does_not_pair_other_rows(case):
    theirs = [(0.6, 5.5), (0.1 + 0.2 + 0.3, 3.5)]
    assert judge(case([SUM, SUM], [theirs], [[(0.6, 3.5), (0.1 + 0.2 + 0.3, 5.5)]])).verdict == SAME


def test_a_large_sum_in_json_may_have_a_rounding_error(case):
    theirs, ours = ([[(f'{{"sum":{text}}}',)]] for text in ("1.2345678E7", "1.2345678000000002E7"))
    assert judge(case([Column("value", fields=(SUM,))], theirs, ours)).verdict == SAME


def test_a_value_that_spark_may_have_chosen_does_not_pass_unchecked(case):
    verdicts = [judge(case([KEY, FIRST], [[("a", 1)]], [[ours]])).verdict for ours in (("a", 1), ("a", 2), ("b", 2))]
    assert verdicts == [SAME, NOT_COMPARED, DIFFERENT]


def test_after_another_duplicate_a_key_may_expire_at_another_time(case):
    kept = COUNT.depending_on(TIMED_DEDUPLICATION)
    candidates = Candidates(case([], [[("a", 1), ("a", 2)]], []).spark.folder, kept.choices)
    for count, verdict in ((1, DIFFERENT), (2, NOT_COMPARED)):
        found = case([KEY, kept], [[("a", 1)], [("a", 3)]], [[("a", count)], []], candidates=candidates)
        assert judge(found).verdict == verdict


def test_avro_is_compared_by_its_fields_and_its_header(case):
    schema = {"type": "record", "name": "r", "fields": [{"name": name, "type": "double"} for name in ("sum", "now")]}
    value = Column("value", fields=(SUM, NOW), avro=Avro(json.dumps(schema), 5))

    def encoded(total, now, header=bytes(5)):
        stream = io.BytesIO()
        fastavro.schemaless_writer(stream, schema, {"sum": total, "now": now})
        return header + stream.getvalue()

    def verdict(theirs, ours):
        return judge(case([value], [[(theirs,)]], [[(ours,)]])).verdict

    right = encoded(0.6, 1)
    assert verdict(right, encoded(0.1 + 0.2 + 0.3, 2)) == SAME
    for wrong in (encoded(0.7, 1), encoded(0.6, 1, b"\0\0\0\0\1"), right + b"x", right[:-1], None):
        assert verdict(right, wrong) == DIFFERENT
    assert verdict(encoded(0.6, 1, b""), encoded(0.6, 2, b"")) == NOT_COMPARED


def test_another_duplicate_is_the_same_only_if_the_trigger_has_it(case):
    kept = COUNT.depending_on(DEDUPLICATION)
    duplicates = case([KEY, COUNT], [[("a", 1), ("a", 2), ("b", 3)], [("a", 4)]], [])
    candidates = Candidates(duplicates.spark.folder, kept.choices)

    def result(count, **fields):
        return judge(case([KEY, kept], [[("a", 1), ("b", 3)]], [[("a", count), ("b", 3)]], **fields))

    other = result(2, candidates=candidates)
    assert (other.verdict, other.left_out, list(other.relaxed)) == (SAME, {}, ["count"])
    for count in (3, 4, None):
        wrong = result(count, candidates=candidates)
        assert (wrong.verdict, wrong.rows.same_rows) == (DIFFERENT, 1)
        assert wrong.differences[0].rows.only_here == [{"key": "a", "count": count}]
        assert "they differ in count" in as_text(Comparison([wrong], "", ""))
    assert (result(1).verdict, result(2).verdict) == (SAME, NOT_COMPARED)


def test_only_the_volatile_field_of_a_json_text_is_left_out(case):
    value = Column("value", fields=(COUNT, NOW))

    def result(ours):
        return judge(case([value], [[(b'{"count":1,"now":"x"}',)]], [[(ours,)]]))

    assert (result(b'{"count":1,"now":"y"}').verdict, list(result(b"{}").left_out)) == (SAME, ["value.now"])
    assert result(b'{"count":2,"now":"y"}').differences[0].rows.columns == ["value.count"]
    for ours in (b'{"count":"1","now":"y"}', b'{"count":1,"other":1}', b'{"count":1', b"\xff", None):
        assert result(ours).verdict == DIFFERENT


def test_json_texts_that_differ_only_in_form_name_their_column(case):
    result = judge(case([Column("value", fields=(COUNT,))], [[('{"count":1}',)]], [[('{"count": 1}',)]]))
    assert result.differences[0].rows.columns == ["value"]


def test_nothing_is_the_same_that_was_not_shown_to_be(case):
    same = case([KEY], [[("a",)]], [[("a",)]])
    unshown = {
        "neither side gave a row": case([KEY], [[]], [[]]),
        "every column was left out": case([NOW], [[(1,)]], [[(2,)]]),
        "both may be right: rand": case([KEY], [[("a",)]], [[("b",)]], doubt="rand"),
        "it reads files": replace(same, obstacle="it reads files"),
        "it failed on Spark: no": replace(same, spark=replace(same.spark, error="no")),
        "it failed here: no": replace(same, here=replace(same.here, error="no")),
        "it did not run here": replace(same, here=None),
    }
    for reason, each in unshown.items():
        result = judge(each)
        assert (result.verdict, reason in result.reason) == (NOT_COMPARED, True)
        comparison = Comparison([judge(same), result], "", "")
        assert not json.loads(json.dumps(as_json(comparison)))["same"]
        assert reason in as_text(comparison)
    assert Comparison([judge(same)], "", "").is_same
    assert not Comparison([judge(same)], "", "job.py, line 9").is_same
    untouched = Comparison([judge(Case(0, "raw", "it has no state", is_left_to_spark=True))], "", "")
    assert as_text(untouched).endswith("Passed. Queries: 1 left to Spark.")
    assert not Comparison([], "", "").is_same


def test_the_report_shows_a_difference(case, monkeypatch):
    monkeypatch.setattr(rows, "_BUCKET_ROWS", 2)
    theirs, ours = ([(key, count + (key != "a")) for key in "edcba"] for count in (1, 5))
    found = case([KEY, COUNT], [theirs[:1], theirs], [theirs[:1], ours], has_state=True, steps="all in Arrow")
    result = judge(replace(found, here=replace(found.here, watermarks_ms=(0, 1_767_259_200_500))))
    result.inputs, result.same_without_arrow = [{"offset": 4, "key": None, "value": b"\xff\n"}], True

    assert as_text(Comparison([result], "", "")).splitlines() == [
        "query totals: 2,000 records in 2 triggers",
        "  same rows     1 of 6",
        "  Spark         0.25 s per trigger   1.0 GiB",
        "  here          0.25 s per trigger   1.0 GiB   steps: all in Arrow",
        "  differences   in 1 trigger",
        "  trigger 2     the watermark is 1970-01-01 00:00:00.000 UTC on Spark, and 2026-01-01 09:20:00.500 UTC here",
        "  trigger 2     5 rows only on Spark, 5 only here; they differ in count",
        *(f"  only on Spark key={key}, count={count}" for key, count in zip("abc", "122", strict=True)),
        *(f"  only here     key={key}, count={count}" for key, count in zip("abc", "566", strict=True)),
        "  input         offset=4, key=NULL, value=\\xff\\n",
        "  hint          `script_arrow = false` removes the difference",
        "",
        "Not passed. Queries: 1 different.",
    ]
