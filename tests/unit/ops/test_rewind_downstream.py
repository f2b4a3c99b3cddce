"""The parts of `--writes` and `--downstream` that need no Spark: declarations, gaps, and the hold on several pipelines."""

import json
from types import SimpleNamespace

import pytest

from ops.undo import planner
from ops.undo.plan import Request, RewindPlan, RewindResult
from pipelines.metastore.command import PIPELINE, put
from pipelines.metastore.decide import decide
from pipelines.metastore.function_tables import targets_since, unknown_commands_since
from pipelines.metastore.statement import BEGIN, END, FAIL, Job, RewindStep, add_query, deploy_job, rewind_step
from pipelines.metastore.validate import DESIRED
from pipelines.scripts.deployment import definition
from pipelines.scripts.deployment.declared_tables import Targets, with_tables, writes_advice
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.offsets import Gap, TableOffset
from pipelines.tables.delta.undone import _gaps_of
from pipelines.testing.definitions import EveryTopic, Memory
from pipelines.undo.query_plan import Difference, ReaderPlan
from statestore.errors import InvalidInput, Unavailable

REQUEST = definition.Request("p", "job.py")


def test_declarations_do_not_depend_on_their_order_or_spacing():
    request = with_tables(REQUEST, ["Gold= shop.b ,s3a://lake/day=1", "gold=shop.b"], [""])
    assert ({"gold": ("s3a://lake/day=1", "shop.b")}, {}) == (request.written_tables, request.read_tables)
    assert with_tables(REQUEST, None, None) == REQUEST


@pytest.mark.parametrize("given", ["gold", "gold=", "=a", "gold=a,,b", "gold=s3a://me:hunter2@lake/a"])
def test_a_malformed_declaration_is_rejected_without_its_secret(given):
    with pytest.raises(InvalidInput, match="--writes takes") as raised:
        with_tables(REQUEST, [given], None)
    assert "hunter2" not in str(raised.value)


def test_the_advice_is_a_line_for_the_shell_or_names_what_cannot_be_declared():
    targets = {
        "done": Targets(["/x"], [["/x", True]]),
        "q": Targets(["file:///a"], [["file:///b c", True]]),
        "sums": Targets([], [["file:///b", True], ["jdbc sums", False]]),
    }
    assert "" == writes_advice("done", targets["done"])
    assert "a rewind needs `--writes 'q=file:///a,file:///b c'`" in writes_advice("q", targets["q"])
    assert "because of writes to jdbc sums. Only" in writes_advice("sums", targets["sums"])


class Metastore(Memory):
    def run(self, statement):
        self.apply(decide(statement, self, EveryTopic()).changes)

    def deploy(self, name, code="a", tables=None, **fields):
        record = QueryRecord("q", SPARK, "", "", "foreachBatch save", "", "", **fields)
        script = Script("job.py", code, queries=(record,), written_tables=tables or {})
        self.run(deploy_job(name, Job(script.to_json(), ()), replaces=True))

    def step(self, name, action, **fields):
        self.run(rewind_step(name, RewindStep(action, "attempt", "request", **fields)))


def test_targets_are_known_for_more_revisions_than_the_history_keeps():
    store = Metastore()
    store.deploy("p", "first", declared_tables=("/a",), seen_targets=(("/b", True),))
    store.deploy("p", "second", declared_tables=("/c",), seen_targets=(("/a", True), ("jdbc sums", False)))
    for number in range(15):
        store.deploy("p", f"code {number}", declared_tables=("/d",))
    body = store.get(PIPELINE, "p")
    assert (["/a", "/c", "/d"], ["/b", "jdbc sums"]) == targets_since(body, "q", 1)
    assert (["/c", "/d"], ["/a", "jdbc sums"]) == targets_since(body, "q", 2)
    assert (["/d"], []) == targets_since(body, "q", 3)


def test_a_driver_of_replaced_code_can_still_record_its_targets():
    store = Metastore()
    store.deploy("p", "first", declared_tables=("/a",))
    first = store.get(PIPELINE, "p")["script"]
    store.deploy("p", "second", declared_tables=("/a",))
    seen = [["/b", True], ["unknown command DropTable", False]]
    store.run(add_query("p", Job(first | {"queries": [{"name": "q", "seen_targets": seen}]}, ())))
    body = store.get(PIPELINE, "p")
    assert [["/b"], []] == [targets_since(body, "q", revision).undeclared for revision in (1, 2)]
    assert [["unknown command DropTable"], []] == [unknown_commands_since(body, "q", revision) for revision in (1, 2)]


def test_adding_or_removing_a_declaration_makes_a_revision():
    store = Metastore()
    for tables in (None, {"q": ("/a",)}, {"q": ("/a",)}, None):
        store.deploy("p", tables=tables)
    assert 3 == store.get(PIPELINE, "p")["revision"]


def test_one_command_holds_and_releases_all_pipelines():
    store = Metastore()
    for name in ("bronze", "silver", "other"):
        store.deploy(name)
    store.apply([put(DESIRED, "silver", {"state": "running"})])
    with pytest.raises(Unavailable, match="changed while"):
        store.step("bronze", BEGIN, revision=1, downstream={"silver": 2})
    store.step("bronze", BEGIN, revision=1, downstream={"silver": 1})
    with pytest.raises(InvalidInput, match=r"unfinished.*silver"):
        store.step("other", BEGIN, revision=1, downstream={"silver": 1})
    with pytest.raises(InvalidInput, match="unfinished"):
        store.deploy("silver", "new code")
    store.step("bronze", FAIL)
    held = store.get(DESIRED, "silver")
    assert ("stopped", "bronze", True) == (held["state"], held["rewind"]["leader"], held["rewind"]["has_failed"])

    store.step("bronze", END)
    released = [store.get(DESIRED, name) for name in ("bronze", "silver")]
    assert [("stopped", None), ("running", None)] == [(each["state"], each.get("rewind")) for each in released]


@pytest.mark.parametrize(("assigned", "own", "is_accepted"), [("a", "a", True), ("", "a", True), ("b", "a", False)])
def test_a_plan_across_agents_is_rejected(monkeypatch, assigned, own, is_accepted):
    monkeypatch.setattr(planner, "assigned_agent", lambda *_: assigned)
    monkeypatch.setattr(planner, "own_agent", lambda: own)
    if is_accepted:
        assert planner.require_same_agent(SimpleNamespace(), "silver") is None
    else:
        with pytest.raises(InvalidInput, match="rollforward start silver --agent a"):
            planner.require_same_agent(SimpleNamespace(), "silver")


def test_a_plan_has_the_differences_and_the_drivers_of_all_its_pipelines():
    request = Request(at_ms=0, downstream=True)
    reader = ReaderPlan("q", ("/a",), differences=(Difference("silver.q", "it has a watermark"),))
    plan = RewindPlan(
        "id", "bronze", request, (), downstream=(RewindPlan("id", "silver", request, (), readers=(reader,)),)
    )
    result = RewindResult(plan, None, {"silver": 7})
    assert result == RewindResult.from_json(json.loads(json.dumps(result.to_json())))
    assert "--allow-differences silver.q" == plan.missing_flags
    assert [
        "Rewound bronze. Next: rollforward start bronze",
        "Rewound silver. It is running again (driver 7).",
    ] == result.lines()
    assert "previewed_plan" not in Request(at_ms=0).to_json(), "an agent of 0.8.0 would reject it"


@pytest.mark.parametrize(
    ("offset", "place"),
    [
        (TableOffset("t", 4), "before"),
        (TableOffset("t", 3, index=2), "before"),
        (TableOffset.before_content("t", 3), "before"),
        (TableOffset.before_content("t", -1), "before"),
        (TableOffset("t", 4, index=0), "within"),
        (TableOffset("t", 6), "within"),
        (TableOffset.before_content("t", 4), "within"),
        (TableOffset.before_content("t", 7), "within"),
        (TableOffset("t", 7), "after"),
        (TableOffset.before_content("t", 9), "after"),
    ],
)
def test_where_an_offset_is(offset, place):
    gap = Gap(kept=3, last=6, restore=9)
    assert place == ("after" if gap.is_passed(offset) else "within" if gap.is_entered(offset) else "before")


def test_a_gap_leaves_out_a_leading_compaction_and_the_appends_that_the_restore_has_spared():
    def commit(added="", removed="", changes_rows=True, restored=None):
        return Commit(frozenset(added), frozenset(removed), frozenset(), changes_rows, None, restored=restored)

    commits = [
        commit("b", "a", False),
        commit("c"),
        commit("d", "bc", False),
        commit("e"),
        commit("a", "d", restored=0),
    ]
    assert [Gap(1, 2, 5), Gap(4, 5, 5)] == list(_gaps_of(dict(enumerate(commits, 1)), 5))
