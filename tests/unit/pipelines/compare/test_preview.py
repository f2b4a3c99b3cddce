"""The verdicts of a preview, from rows that two sides have left on disk."""

import uuid
from dataclasses import replace
from types import SimpleNamespace

import pyarrow as pa
import pytest

from ops.scripts.preview_json import report_json
from ops.scripts.preview_text import preview_lines
from pipelines.compare.case import Column, Rule
from pipelines.compare.preview.case import TOP, Definition, Member, Output, QueryRun, Shape, Start
from pipelines.compare.preview.report import Side, Trial, judge
from pipelines.compare.row_files import save_batches
from pipelines.host.error_record import ErrorRecord, Frame
from pipelines.tables.net_changes import FileId
from statestore.snapshots.points import RestorePoint

QUERY, TABLE = "shop.orders", "s3://lake/orders"
COLUMNS = Definition((("id", "string"), ("cents", "bigint")))
SHAPE = Shape((("kafka",),), [], (), "", ("in",))
ROWS = [("a", 1), ("b", 2)]
CLOCK = (Column("id"), Column("cents", Rule.VOLATILE, "current_timestamp()"))
CRASH = ErrorRecord("ValueError", "bad", frames=(Frame("/jobs/shop.py", 7, "save", "int(x)"),))


class Sides:
    def __init__(self, folder):
        self.folder = folder
        member = Member("shop", "orders", point=RestorePoint("orders", 0, 0, 1, "stop"))
        self.trial = Trial("shop", [member], frozenset(), frozenset({TABLE}), starts={QUERY: Start((), None)})

    def side(self, rows, *, removed=(), definition=COLUMNS, columns=(), shape=SHAPE, writer=QUERY, **run):
        output = Output(TABLE, "orders", frozenset({writer}), definition, self.folder / uuid.uuid4().hex, COLUMNS)
        for folder, some in ((output.rows, rows), (output.removed_rows, removed)):
            arrays = [pa.array(each) for each in zip(*some, strict=True)]
            save_batches(folder, 0, [pa.record_batch(arrays, names=list(map(str, range(len(arrays)))))] if some else [])
        output = replace(output, removed=frozenset({FileId("old")} if removed else ()))
        return Side({QUERY: QueryRun(TABLE, columns, 2, 5, **run)}, {QUERY: shape}, {TABLE: output})

    def report(self, before, after, again=None, *, has_samples=True, **fields):
        trial = replace(self.trial, before=before, after=after, again=again, **fields)
        row = SimpleNamespace(name="shop", revision=3)
        return report_json(row, trial, judge(trial, self.folder), has_samples=has_samples)


@pytest.fixture
def sides(tmp_path):
    return Sides(tmp_path)


def counts(report):
    (table,) = report["tables"]
    return report["verdict"], table["same"], table["only_before"], table["only_after"]


def text(report):
    return "\n".join(preview_lines(report))


def test_equal_rows_in_any_order_are_the_same(sides):
    assert ("same", 2, 0, 0) == counts(sides.report(sides.side(ROWS), sides.side(ROWS[::-1])))


def test_a_wrong_value_is_shown_with_its_column_and_sums(sides):
    report = sides.report(sides.side(ROWS), sides.side([("a", 1), ("b", 2000)]))
    assert text(report).splitlines() == [
        "Revision 3 beside this code, on the 2 records since 1970-01-01 00:00:00 UTC.",
        "table    same   only before   only after",
        "orders      1             1            1   cents: sum 3 → 2,001",
        "  - id=b, cents=2",
        "  + id=b, cents=2000",
        "Verdict: different. Nothing was deployed. Spark wrote only to scratch space.",
    ]


def test_without_samples_no_value_is_in_the_report(sides):
    report = sides.report(sides.side([("private", 7771)]), sides.side([("private", 7772)]), has_samples=False)
    assert "other values in cents" in text(report)
    assert "private" not in str(report) and "777" not in str(report)


def test_a_file_that_only_one_side_has_rewritten_counts_for_the_other(sides):
    compacted = sides.side([*ROWS, ("old", 9)], removed=[("old", 9)])
    assert ("same", 3, 0, 0) == counts(sides.report(sides.side(ROWS), compacted))
    assert ("different", 2, 1, 0) == counts(sides.report(sides.side(ROWS), sides.side(ROWS, removed=[("old", 9)])))


@pytest.mark.parametrize(
    ("columns", "rows", "change"),
    [
        ((("id", "string"), ("cents", "int")), ROWS, "cents: bigint → int"),
        ((("id", "string"),), [("a",), ("b",)], "the column cents is gone"),
        ((*COLUMNS.columns, ("vat", "int")), [(*row, 0) for row in ROWS], "the column vat (int) is new"),
    ],
)
def test_a_change_of_the_schema_is_a_difference(sides, columns, rows, change):
    report = sides.report(sides.side(ROWS), sides.side(rows, definition=Definition(columns)))
    assert (("different", 2, 0, 0), [change]) == (counts(report), report["tables"][0]["schema_changes"])


def test_a_column_is_left_out_only_if_both_plans_say_so(sides):
    later = [("a", 5), ("b", 6)]
    assert "same" == sides.report(sides.side(ROWS, columns=CLOCK), sides.side(later, columns=CLOCK))["verdict"]
    exact = sides.side(ROWS, columns=(Column("id"), Column("cents")))
    assert "different" == sides.report(exact, sides.side(later, columns=CLOCK))["verdict"]


def test_a_second_run_shows_the_columns_that_the_deployed_revision_leaves_undefined(sides):
    before, again = sides.side(ROWS), sides.side([("a", 8), ("b", 9)])
    report = sides.report(before, sides.side([("a", 5), ("b", 6)]), again)
    assert (("same", 2, 0, 0), ["cents"]) == (counts(report), list(report["tables"][0]["left_out"]))
    assert ("different", 1, 1, 0) == counts(sides.report(before, sides.side([("a", 5)]), again))
    assert "not compared" == sides.report(before, sides.side([("a", 1)]), sides.side([("b", 2)]))["verdict"]


def test_a_column_that_is_undefined_in_one_row_does_not_hide_a_change_in_all(sides):
    rows = [(name, 1) for name in "abcde"]
    after, again = sides.side([(name, 2) for name in "abcde"]), sides.side([("a", 7), *rows[1:]])
    assert "not compared" == sides.report(sides.side(rows), after, again)["verdict"]


@pytest.mark.parametrize(
    ("before", "after", "trial", "reason"),
    [
        ({"rows": []}, {"rows": []}, {}, "neither side wrote a row"),
        ({}, {}, {"left_out": {"shop.new": "it is new"}}, "shop.new is not compared: it is new"),
        ({}, {}, {"rejection": CRASH}, "Deploy would reject"),
        ({}, {}, {"doubts": ["it may start another"]}, "Not compared: it may start another"),
        ({}, {}, {"pinned": frozenset()}, "no restore point has its version"),
        (
            {},
            {"shape": replace(SHAPE, watermarks=("1 minutes on at",))},
            {},
            "watermark changes from none to 1 minutes",
        ),
        ({"shape": replace(SHAPE, function="save")}, {}, {}, f"With --call {QUERY}"),
        ({"changing_input": ("rates.csv",)}, {"rows": ROWS[:1]}, {}, "may differ between the sides: rates.csv"),
        ({"failure": CRASH}, {}, {}, "the deployed revision fails"),
        ({"columns": (CLOCK[1], replace(CLOCK[1], name="id"))},) * 2 + ({}, "every column was left out"),
    ],
)
def test_same_has_to_be_earned(sides, before, after, trial, reason):
    report = sides.report(*(sides.side(**{"rows": ROWS, **each}) for each in (before, after)), **trial)
    assert "not compared" == report["verdict"]
    assert reason in text(report)


def test_an_unchanged_function_that_gets_the_same_rows_is_the_same(sides):
    shape = replace(SHAPE, function="save")
    assert "same" == sides.report(*(sides.side(ROWS, shape=shape) for _ in "ab"), is_changed=False)["verdict"]


def test_a_failure_of_the_new_code_is_a_difference_and_names_its_line(sides):
    report = sides.report(sides.side(ROWS), sides.side(ROWS[:1], failure=CRASH))
    assert ("different", 0, 0, 0) == counts(report)
    assert "shop.py:7 in save: int(x)\n  ValueError: bad" in text(report)


def test_a_rejection_comes_first(sides):
    report = sides.report(sides.side(ROWS), sides.side(ROWS[:1]), rejection=CRASH)
    assert text(report).startswith("Deploy would reject this change:")


def test_what_only_one_side_deletes_is_a_difference(sides):
    before, after = sides.side(ROWS), replace(sides.side(ROWS), deletions=frozenset({"s3://lake/archive"}))
    assert "different: only this code deletes it" in text(sides.report(before, after))
    assert "same" == sides.report(replace(before, deletions=after.deletions), after)["verdict"]


def test_a_table_that_the_script_only_declares_is_not_listed(sides):
    report = sides.report(*(sides.side([], writer=TOP) for _ in "ab"))
    assert ([], "not compared") == (report["tables"], report["verdict"])


TEXT = Definition((("id", "string"), ("value", "string")))
UUIDS = [str(uuid.UUID(int=number)) for number in range(3)]


@pytest.mark.parametrize(
    ("values", "verdict"),
    [
        ([f'{{"cents": 90, "at": "2027-01-0{day}"}}' for day in (1, 2, 3)], "same"),
        ([f'{{"cents": {cents}, "at": {at}}}' for cents, at in ((90, 1), (111, 2), (90, 3))], "different"),
        (["90 at 1", "111 at 2", "90 at 3"], "not compared"),
        (UUIDS, "same"),
        ([UUIDS[0], None, UUIDS[2]], "not compared"),
    ],
)
def test_a_column_that_differs_in_each_run_hides_no_change(sides, values, verdict):
    assert verdict == sides.report(*(sides.side([("a", each)], definition=TEXT) for each in values))["verdict"]


def test_a_column_that_only_the_new_plan_makes_exact_stays_compared(sides):
    before, again = (sides.side([("a", at)], columns=CLOCK) for at in (1, 2))
    constant = sides.side([("a", 0)], columns=(Column("id"), Column("cents")))
    assert "different" == sides.report(before, constant, again)["verdict"]


def with_output(side, key, other):
    return replace(side, outputs={**side.outputs, key: replace(other.outputs[TABLE], key=key, name=key)})


def test_the_input_of_a_called_function_counts_if_its_writes_hide_a_change(sides):
    def report(given, written):
        before = with_output(sides.side(ROWS), f"input of {QUERY}", sides.side(ROWS))
        after = with_output(sides.side(written), f"input of {QUERY}", sides.side(given))
        found = sides.report(before, after, called=frozenset({QUERY}))
        return found["verdict"], len(found["tables"])

    assert [("same", 1), ("different", 1)] == [report(ROWS, ROWS), report(ROWS[:1], ROWS[:1])]
    assert ("not compared", 2) == report(ROWS[:1], ROWS)


def test_a_folder_with_a_new_name_in_each_run_is_no_difference(sides):
    runs = (with_output(sides.side(ROWS), f"s3://lake/{at}", sides.side(ROWS)) for at in "123")
    assert "not compared" == sides.report(*runs)["verdict"]


def test_a_failure_on_a_table_that_was_altered_since_proves_nothing(sides):
    before = sides.side(ROWS)
    before.outputs[TABLE] = replace(before.outputs[TABLE], is_outdated=True)
    for after in (sides.side(ROWS), sides.side([], failure=CRASH)):
        report = sides.report(before, after)
        assert "not compared" == report["verdict"] and "has changed since the restore point" in text(report)


def test_other_files_from_python_are_not_the_same(sides):
    before, after = (replace(sides.side(ROWS), files={"/out/a.csv": digest}) for digest in "ab")
    assert ["not compared", "same"] == [
        sides.report(before, after, is_changed=each)["verdict"] for each in (True, False)
    ]
