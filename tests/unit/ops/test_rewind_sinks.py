"""What a rewind's plan says of each sink, and how changes of a file sink are undone."""

import json
import random
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from pipelines.metastore.command import PIPELINE
from pipelines.metastore.function_calls import Calls, FunctionHistory
from pipelines.metastore.jobs import decide_job
from pipelines.metastore.statement import Job, deploy_job
from pipelines.plan.stage import NamedStore
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.sql import parse_pipeline
from pipelines.tables.base import Checked
from pipelines.tables.files.removed import Change
from pipelines.testing.definitions import EveryTopic, Memory
from pipelines.undo.found import FoundQuery
from pipelines.undo.readers import require_no_stream, with_spark_readers
from pipelines.undo.sink_plan import Effect, SinkPlan, sql_sink_plan
from pipelines.undo.sinks import CheckedSink, check_sink
from pipelines.undo.sql_sinks import sql_copies
from statestore.errors import InvalidInput

WRITER = SimpleNamespace(name="other", script=None, revisions=[None])
DECLARED = {"sink": "foreachBatch save", "idempotent": ("q",)}
FINISHED, APPENDS = Calls(has_finished=True).to_json(), Calls(unsafe="appends to /lake/a").to_json()


def row_of(idempotent=(), code="", **fields):
    record = replace(QueryRecord("q", SPARK, "", "", "", "", ""), **fields)
    script = Script("job.py", code, queries=(record,), idempotent=idempotent)
    return SimpleNamespace(name="p", script=script.to_json(), revisions=[None])


def found_in(row):
    """As for a query that the script starts only after its first wait."""
    return FoundQuery(row, None, Script.from_json(row.script).queries[0], None)


def plan_of(stores=("aggregate-1",), history=None, **fields):
    stages = [SimpleNamespace(stores=tuple(map(NamedStore, stores)))]
    return check_sink(found_in(row_of(**fields)), None, None, stages=stages, history=history)


class Revisions:
    """The stored definition of a pipeline whose function is declared idempotent."""

    def __init__(self):
        self._memory = Memory()

    @property
    def body(self):
        return self._memory.get(PIPELINE, "p")

    def deploy(self, code, *, starts_query=True, **seen):
        script = json.loads(json.dumps(row_of(code=code, **DECLARED, **seen).script))
        script["queries"] *= starts_query
        replaces = self.body is not None
        statement = deploy_job("p", Job(script, (), is_changed=replaces), replaces=replaces)
        self._memory.apply(decide_job(statement, statement.job, self._memory, EveryTopic()).changes)
        return self.plan(code)

    def plan(self, code):
        """For a rewind after which this code runs."""
        return plan_of(history=FunctionHistory.of(self.body, "q"), code=code, **DECLARED)


@pytest.mark.parametrize(
    ("sink", "mode", "effect"),
    [
        ("kafka totals", "update", Effect.RESENT),
        ("kafka totals", "complete", Effect.RESENT),
        ("kafka events", "append", Effect.REPEATED),
        ("delta /lake/totals", "complete", Effect.RESENT),
        ("delta /lake/had-another-sink-then", "append", Effect.REPEATED),
        ("iceberg lake.events", "append", Effect.REPEATED),
        ("foreach Sender", "update", Effect.REPEATED),
        ("foreachBatch save", "complete", Effect.REPEATED),
    ],
)
def test_a_sink_without_a_mark_is_classified_without_spark(sink, mode, effect):
    plan = plan_of(sink=sink, output_mode=mode)
    assert (effect, sink) == (plan.effect, plan.sink)
    assert plan == SinkPlan.from_json(plan.to_json())


@pytest.mark.parametrize("stores", [(), ("deduplicate-1", "deduplicate-1-expiry")])
def test_update_mode_without_updates_appends_to_kafka(stores):
    assert plan_of(stores, sink="kafka events", output_mode="update").needs_allow_repeats


@pytest.fixture
def restorable_sink(monkeypatch):
    checked = CheckedSink("file:///lake/a", Checked("rows are removed"), [], {})
    monkeypatch.setattr("pipelines.undo.sinks.check_marked", lambda *_: checked)


def test_the_plan_warns_of_outside_streams_if_it_removes_rows(restorable_sink):
    plan = check_sink(found_in(row_of(sink="delta /lake/a")), SimpleNamespace(pipelines=list), {"url": "file:/lake/a"})
    assert plan.removes_rows and "a job outside Rollforward" in plan.warnings[0]


@pytest.mark.parametrize(("declared", "repeats"), [((), True), (("other",), True), (("q=id",), False)])
def test_a_functions_plan_lists_its_targets_and_warns_of_merges(declared, repeats):
    writes = (("delta", "/lake/a", "idempotent", ""),)
    plan = plan_of(sink="foreachBatch save", idempotent=declared, writes=writes, calls=FINISHED)
    warnings = "\n".join(plan.warnings)
    assert repeats == plan.needs_allow_repeats == ("run_once" in warnings)
    assert "delta /lake/a" in warnings and "MERGE that only inserts" in warnings


def test_a_declaration_counts_under_the_scripts_name_unless_the_function_appends():
    declared = {"sink": "foreachBatch save", "query_name": "Orders-EU", "idempotent": ("Orders-EU",)}
    assert not plan_of(**declared).needs_allow_repeats
    assert plan_of(**declared, writes=(("delta", "/lake/a", "exactly-once", ""),)).needs_allow_repeats


def test_an_append_of_code_that_release_0_6_replaced_counts_until_the_new_code_has_finished_a_call():
    earlier = [{"script": row_of(**DECLARED, writes=(("delta", "/lake/a", "exactly-once", ""),)).script}]
    for calls in (None, FINISHED):
        history = FunctionHistory.of({"script": row_of(**DECLARED, calls=calls).script, "earlier": earlier}, "q")
        plan = plan_of(history=history, **DECLARED)
        assert (calls is None) == plan.needs_allow_repeats == ("/lake/a" in plan.warnings[0])


@pytest.mark.parametrize("codes", ["ab", "abc", "aba", "aa"], ids=["once", "twice", "revert", "variable"])
@pytest.mark.parametrize("guarantee", ["exactly-once", "at-least-once"])
def test_an_append_counts_through_any_replacements_that_have_not_finished_a_call(codes, guarantee):
    revisions = Revisions()
    revisions.deploy(codes[0], writes=(("delta", "/lake/a", guarantee, ""),), plain_appends=("/lake/a",))
    for code in codes[1:]:
        plan = revisions.deploy(code)
        assert plan.needs_allow_repeats and "appends to /lake/a; let the new code process a batch" in plan.warnings[0]
    half_way = Calls(target="/staging", reads_id=False).to_json()
    assert revisions.deploy(
        "fails", writes=(("delta", "/staging", "idempotent", ""),), calls=half_way
    ).needs_allow_repeats
    assert revisions.deploy("has not run").needs_allow_repeats
    assert not revisions.deploy("merges", calls=FINISHED).needs_allow_repeats
    assert not revisions.deploy("later").needs_allow_repeats


def test_a_revert_is_judged_by_the_calls_of_its_own_code_and_of_the_deployed_one():
    revisions = Revisions()
    revisions.deploy("merges")
    revisions.deploy("appends", calls=APPENDS)
    assert revisions.plan("merges").needs_allow_repeats
    revisions.deploy("merges again", calls=FINISHED)
    assert (False, True) == tuple(revisions.plan(code).needs_allow_repeats for code in ("merges", "appends"))
    assert revisions.deploy("appends").needs_allow_repeats


def test_the_calls_of_a_query_that_a_deploy_has_not_seen_are_those_of_earlier_code():
    revisions = Revisions()
    revisions.deploy("a", calls=APPENDS)
    assert "in an earlier one" in revisions.deploy("b", starts_query=False).warnings[0]


def test_what_is_kept_of_earlier_calls_does_not_grow_with_the_revisions():
    revisions = Revisions()
    for number in range(40):
        revisions.deploy(str(number), calls=APPENDS)
    assert len(revisions.body["earlier_writes"]["q"]["revisions"]) <= len(revisions.body["history"])


def test_the_folders_that_an_earlier_release_has_seen_may_change_with_the_batch_id():
    writes = tuple(("files", f"/out/batch={number}", "idempotent", "") for number in (0, 1))
    assert plan_of(**DECLARED, writes=writes).needs_allow_repeats


@pytest.mark.parametrize(
    ("source", "sink", "is_read"),
    [
        ("s3://lake/orders", "s3://lake/orders/region=eu", True),
        ("s3://lake/*/orders", "s3://lake/eu/orders", True),
        ("s3://lake/{eu,us-*}/orders/*", "s3://lake/us-east/orders", True),
        ("s3://lake/orders[1]", "s3://lake/orders[1]", True),
        ("s3://lake/[^e]u", "s3://lake/eu", False),
        ("s3://lake/in/*.json", "s3://lake/in/parsed", False),
        ("s3://lake/in", "s3://lake/in/parsed", False),
    ],
)
def test_a_stream_may_read_the_sink_through_a_glob_or_as_a_partition(source, sink, is_read):
    registry = SimpleNamespace(pipelines=lambda: [WRITER, row_of(sources=(("table", source),))])
    with pytest.raises(InvalidInput, match="stream from the sink") if is_read else nullcontext():
        require_no_stream(registry, WRITER, "writer", sink)


@pytest.mark.parametrize("source", ["s3://lake/orders", "s3://lake/orders/day=1"])
def test_a_query_that_streams_from_the_sink_is_named(source):
    registry = SimpleNamespace(pipelines=lambda: [WRITER, row_of(sources=(("table", source),))])
    require_no_stream(registry, WRITER, "writer", "s3://lake/order")
    require_no_stream(registry, row_of(), "after a revert that removes the reader", "s3://lake/orders")
    with pytest.raises(InvalidInput, match="stream from the sink") as raised:
        require_no_stream(registry, WRITER, "writer", "s3://lake/orders")
    assert "p.q" == raised.value.fields["readers"]


@pytest.mark.parametrize(
    "reads",
    [
        {"topics": ("totals",)},
        {"sources": (("subscribepattern", "tot.*"),)},
        {"sources": (("assign", '{"totals":[0]}'),)},
    ],
)
def test_results_come_twice_for_a_query_on_spark_that_reads_their_topic(reads):
    registry = SimpleNamespace(pipelines=lambda: [WRITER, row_of(**reads)])
    corrected = sql_sink_plan("totals", is_table=True)
    assert corrected == with_spark_readers(registry, WRITER, corrected, "subtotals")
    plan = with_spark_readers(registry, WRITER, corrected, "totals")
    assert plan.needs_allow_repeats and plan.warnings[0].endswith("p.q")


def test_the_plan_of_a_sql_query_has_each_sink_that_copies_its_topic(monkeypatch):
    sql = """CREATE STREAM sales (shop STRING, n BIGINT) WITH (kafka_topic='sales', value_format='json');
        CREATE STREAM copied WITH (kafka_topic='copied', sink='lake') AS SELECT n FROM sales;
        CREATE TABLE totals WITH (kafka_topic='totals', sink='db') AS SELECT shop, SUM(n) AS n FROM sales GROUP BY shop;"""
    sinks = [SimpleNamespace(stage=each) for each in parse_pipeline(sql, pipeline="p").sinks]
    settings = SimpleNamespace(sinks={"lake": "delta+s3://lake", "db": "postgresql://me:hunter2@host/db"})
    monkeypatch.setattr("pipelines.undo.sql_sinks.deployed_stages", list)

    def planned(topic, replaying):
        plan = replace(sql_sink_plan(topic, is_table=True), copies=sql_copies(settings, sinks, replaying, topic))
        assert plan == SinkPlan.from_json(plan.to_json())
        return [each.sink for each in plan.copies], plan.needs_allow_repeats

    assert (["delta lake.copied"], True) == planned("copied", sinks)
    assert (["postgresql db.totals"], False) == planned("totals", sinks)
    assert (["postgresql db.totals"], True) == planned("totals", [])


def test_undone_changes_leave_the_appended_files_in_their_order():
    for seed in range(300):
        draw, appended, listed, changes = random.Random(seed), [], [], []
        for step in range(12):
            appended.append(f"batch-{step}")
            listed.append(appended[-1])
            if draw.random() < 0.4:
                removed = {name: at for at, name in enumerate(listed) if draw.random() < 0.4}
                returning = [name for name in appended if name not in listed and draw.random() < 0.3]
                changes.append(change := Change(step, 0, removed, [f"new-{step}", *returning]))
                assert listed == list(change.undone(listed)), "it has not committed yet"
                listed = [name for name in listed if name not in removed]
                for name in change.added:
                    listed.insert(draw.randint(0, len(listed)), name)
        for change in reversed(changes):
            listed = list(change.undone(listed))
        assert appended == listed, seed


@pytest.mark.parametrize("has_changed", [False, True])
def test_a_reader_blocks_a_rewind_only_if_rows_follow_the_point(has_changed, restorable_sink, monkeypatch):
    row = row_of(sink="delta /lake/a", sources=(("table", "file:///lake/a"),))
    monkeypatch.setattr("pipelines.undo.sinks.has_changed_since", lambda *_: has_changed)
    with pytest.raises(InvalidInput, match="stream from the sink") if has_changed else nullcontext():
        assert check_sink(found_in(row), SimpleNamespace(pipelines=lambda: [row]), {"url": "file:/lake/a"}).removes_rows
