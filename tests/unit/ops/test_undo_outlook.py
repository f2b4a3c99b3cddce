"""What a deploy says about a later rewind, and which joining queries a rewind has to name."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from ops.undo.outlook import script_outlooks
from pipelines.config.settings import Settings
from pipelines.metastore.pipeline_body import empty_body
from pipelines.metastore.registry import definition_of
from pipelines.metastore.standing_warnings import StandingWarnings
from pipelines.plan.refs import TableRef
from pipelines.plan.replay import Cause, ReplayVerdict
from pipelines.scripts.deployment.definition import SPARK, Inspection, QueryRecord, Script
from pipelines.undo.differences import of_joiners
from pipelines.undo.verdicts import judged, with_verdicts

LAKE = "file:///lake/orders"


def query(name="q", *causes, joins=(), removes=True, **fields):
    record = QueryRecord(name, SPARK, "", "", f"delta {LAKE}", "", "", outputs=(LAKE,) * (name == "q"))
    return replace(record, **{"replay": ReplayVerdict(causes, joins, removes).to_json(), **fields})


def function(**fields):
    return query(removes=False, sink="foreachBatch save", **fields)


def pipeline(name, *queries, state="stopped"):
    script = Script("job.py", "", queries=queries)
    return definition_of(name, {**empty_body(), "script": script.to_json()}, {"state": state})


def outlook(*queries, others=(), idempotent=(), unsafe=None, before=None, **settings):
    script = Script("job.py", "", queries=queries, idempotent=idempotent)
    found = Inspection(script, (), b"", {}, (), unsafe_functions=unsafe or {})
    registry = SimpleNamespace(pipelines=lambda: others, engine=None)
    return script_outlooks(Settings(**settings), registry, "shop", found, before)["q"]


@pytest.mark.parametrize(
    ("record", "cell", "reason"),
    [
        (query(), "removes the rows", ""),
        (query("q", Cause.INITIAL_STATE), "removes the rows", ""),
        (query("q", Cause.CLOCK), "needs --allow-differences", "--allow-differences shop.q, because which rows"),
        (query("q", Cause.RATE_LIMIT), "removes the rows, with limits", "if maxOffsetsPerTrigger"),
        (query(joins=(TableRef("file:///rates", True),)), "removes the rows, with limits", "file:///rates has"),
        (query(joins=(TableRef("file:///rates.csv"),)), "removes the rows, with limits", "file:///rates.csv has"),
        (query(joins=(TableRef(""),)), "needs --allow-differences", "it joins a database"),
        (query(joins=(TableRef(LAKE, True),)), "needs --allow-differences", "joins this one's sink"),
        (query(rewind_obstacle="it keeps state"), "not possible", "because it keeps state"),
        (query(starts_afresh=True), "not possible", "because the script keeps no checkpoint"),
        (function(), "needs --allow-repeats", ""),
        (query("q", Cause.CLOCK, removes=False, sink="kafka events"), "needs --allow-repeats", ""),
    ],
)
def test_the_column_says_what_a_rewind_does_or_needs(record, cell, reason):
    found = outlook(record)
    assert (cell, bool(reason)) == (found.cell, found.has_limits)
    assert reason in found.describe()


def test_a_declared_function_gets_its_rows_again_unless_its_source_appends():
    assert "sends rows again" == outlook(function(), idempotent=("q",)).cell
    unsafe = outlook(function(), idempotent=("q",), unsafe={"q": "appends its rows"})
    assert "needs --allow-repeats, because its foreachBatch function appends its rows" == unsafe.describe()


@pytest.mark.parametrize(
    ("declared", "seen", "cell", "reason"),
    [
        ((), (LAKE,), "needs --writes", f"--writes q={LAKE}, because"),
        (
            (LAKE,),
            ("file:///b",),
            "needs --writes",
            f"--writes q={LAKE},file:///b, because its foreachBatch function writes file:///b",
        ),
        ((LAKE,), ("jdbc sums",), "not possible", "jdbc sums, which --writes cannot declare"),
        ((LAKE,), ("unknown command Drop",), "needs --allow-repeats", "runs the unknown command Drop"),
        ((LAKE,), ("file:///log from the script's own thread",), "removes the rows", ""),
        ((), (LAKE, "jdbc sums"), "needs --allow-repeats", ""),
    ],
)
def test_the_column_follows_what_the_function_was_seen_to_write(monkeypatch, declared, seen, cell, reason):
    monkeypatch.setattr(StandingWarnings, "of", lambda *_: [])
    record = function(declared_tables=declared)
    before = pipeline("shop", replace(record, seen_targets=tuple((each, True) for each in seen)))
    found = outlook(record, before=before)
    assert cell == found.cell and reason in found.describe()


def test_the_queries_of_other_pipelines_count():
    reader, joiner = query("r", sources=(("table", LAKE),)), query("j", joins=(TableRef(f"{LAKE}/day=1"),))
    read = outlook(query(), others=[pipeline("silver", reader)])
    assert "needs --downstream, because its sink is the source of silver.r" == read.describe()
    mirror = replace(reader, sink="foreachBatch save", replay=ReplayVerdict().to_json())
    mirrored = outlook(query(), mirror, idempotent=("r",))
    assert "needs --downstream and --allow-differences" == mirrored.cell
    stuck = replace(reader, rewind_obstacle="it has a continuous trigger")
    assert "silver.r cannot be rewound" in outlook(query(), others=[pipeline("silver", stuck)]).obstacle
    shared = query("w", outputs=(LAKE,))
    assert (
        f"removes the rows; is rejected unless both it and shop.w only append to {LAKE}"
        == outlook(query(), shared).describe()
    )
    assert "its sink has a reader, and is also written by shop.w" == outlook(query(), shared, reader).obstacle
    assert "needs --downstream and --allow-repeats" == outlook(query(), mirror).cell
    assert ["--allow-differences gold.j"] == outlook(query(), others=[pipeline("gold", joiner)]).to_json()["needs"]


@pytest.mark.parametrize(
    ("backfill", "state", "may_join"),
    [
        ({"method": "range", "needs_current_tables": False}, "running", False),
        ({"method": "range", "needs_current_tables": True}, "stopped", True),
        ({"method": "none"}, "running", True),
        ({}, "running", True),
        ({}, "stopped", False),
    ],
)
def test_a_query_of_an_earlier_release_may_join_any_table(backfill, state, may_join):
    old = pipeline("old", query("j", replay={}, backfill=backfill), state=state)
    assert ["old.j"] * may_join == [each.query for each in of_joiners([old], LAKE)]


def test_the_rewound_script_is_judged_again_whatever_an_earlier_release_has_stored():
    old = pipeline("shop", query("j", replay={}), query("k", replay={}, backfill={"needs_current_tables": True}))
    verdicts = {"j": ReplayVerdict(joins=(TableRef(LAKE),)), "k": ReplayVerdict(joins=(TableRef(""),))}
    assert ["shop.j"] == [each.query for each in of_joiners([with_verdicts(old, verdicts.get)], LAKE)]


@pytest.mark.parametrize(("stored", "differs"), [({}, False), ({"filters": "a"}, False), ({"filters": "b"}, True)])
def test_a_filter_that_changes_between_two_runs_of_a_script_is_a_difference(stored, differs):
    record = query(replay=stored and ReplayVerdict(**stored).to_json())
    assert [True] * differs == [
        "another filter" in each for each in judged(record, ReplayVerdict(filters="a"), list)[1]
    ]
