"""What a rewind's plan says of each sink, and how changes of a file sink are undone."""

import json
import random
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ops.actions.rewind_readers import require_no_stream, with_spark_readers
from ops.actions.rewind_sinks import check_sink, stored_records
from ops.actions.script_process import ScriptProcess
from pipelines.delivery.removed_files import Change
from pipelines.delivery.restore.plan import Effect, SinkPlan, sql_sink_plan
from pipelines.metastore.jobs import decide_job
from pipelines.metastore.statement import Job, deploy_job
from pipelines.metastore.validate import PIPELINE
from pipelines.plan.stage import NamedStore
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.testing.definitions import EveryTopic, Memory
from statestore.errors import InvalidInput

WRITER = SimpleNamespace(name="other", script=None, revisions=[None])


def row_of(idempotent=(), **fields):
    record = replace(QueryRecord("q", SPARK, "", "", "", "", ""), **fields)
    script = Script("job.py", "", queries=(record,), idempotent=idempotent)
    return SimpleNamespace(name="p", script=script.to_json(), revisions=[None])


def plan_of(stores=("aggregate-1",), versions=(), **fields):
    stages = [SimpleNamespace(stores=tuple(map(NamedStore, stores)))]
    return check_sink(ScriptProcess(None, row_of(**fields), print), None, "q", None, stages=stages, versions=versions)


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


def test_the_plan_warns_of_outside_streams_if_it_removes_rows():
    script = SimpleNamespace(row=row_of(sink="delta /lake/a"), call=lambda *_: ("file:///lake/a", "rows are removed"))
    plan = check_sink(script, SimpleNamespace(pipelines=list), "q", {"url": "file:/lake/a"})
    assert plan.removes_rows and "a job outside Rollforward" in plan.warnings[0]


@pytest.mark.parametrize(("declared", "repeats"), [((), True), (("other",), True), (("q=id",), False)])
def test_a_functions_plan_lists_its_targets_and_warns_of_merges(declared, repeats):
    plan = plan_of(sink="foreachBatch save", idempotent=declared, writes=(("delta", "/lake/a", "idempotent", ""),))
    warnings = "\n".join(plan.warnings)
    assert repeats == plan.needs_allow_repeats == ("run_once" in warnings)
    assert "delta /lake/a" in warnings and "MERGE that only inserts" in warnings


def test_a_declaration_counts_under_the_scripts_name_unless_the_function_appends():
    declared = {"sink": "foreachBatch save", "query_name": "Orders-EU", "idempotent": ("Orders-EU",)}
    assert not plan_of(**declared).needs_allow_repeats
    assert plan_of(**declared, writes=(("delta", "/lake/a", "exactly-once", ""),)).needs_allow_repeats


def test_an_append_of_replaced_code_counts_until_the_new_code_has_written():
    declared = {"sink": "foreachBatch save", "idempotent": ("q",)}
    replaced = row_of(**declared, writes=(("delta", "/lake/a", "exactly-once", ""),))
    versions = stored_records({"script": row_of(**declared).script, "earlier": [{"script": replaced.script}]}, "q")
    plan = plan_of(versions=versions, **declared)
    assert plan.needs_allow_repeats and "delta /lake/a" in plan.warnings[0]
    merges = (("delta", "/lake/a", "idempotent", ""),)
    assert not plan_of(versions=versions, **declared, writes=merges).needs_allow_repeats


@pytest.mark.parametrize("codes", ["ab", "abc", "aba", "aa"], ids=["once", "twice", "revert", "variable"])
@pytest.mark.parametrize("guarantee", ["exactly-once", "at-least-once"])
def test_an_append_counts_through_any_replacements_that_have_not_written(codes, guarantee):
    memory, declared = Memory(), {"sink": "foreachBatch save", "idempotent": ("q",)}

    def deploy(code, replaces=True, **seen):
        script = json.loads(json.dumps(row_of(**declared, **seen).script | {"code": code}))
        statement = deploy_job("p", Job(script, (), is_changed=replaces), replaces=replaces)
        memory.apply(decide_job(statement, statement.job, memory, EveryTopic()).changes)
        return plan_of(versions=stored_records(memory.get(PIPELINE, "p"), "q"), **declared)

    deploy(codes[0], False, writes=(("delta", "/lake/a", guarantee, ""),), plain_appends=("/lake/a",))
    for code in codes[1:]:
        plan = deploy(code)
        assert plan.needs_allow_repeats and "delta /lake/a" in plan.warnings[0]
    deploy("merges", writes=(("delta", "/lake/a", "idempotent", ""),))
    assert not deploy("later").needs_allow_repeats


@pytest.mark.parametrize("appends", [True, False])
def test_the_source_of_a_function_that_streams_from_a_table_is_checked(appends):
    row = row_of(("q",), sink="foreachBatch save", sources=(("table", "s3://lake/orders"),))
    assert appends == check_sink(SimpleNamespace(row=row, call=lambda *_: appends), None, "q", None).needs_allow_repeats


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
                assert listed == change.undone(listed), "it has not committed yet"
                listed = [name for name in listed if name not in removed]
                for name in change.added:
                    listed.insert(draw.randint(0, len(listed)), name)
        for change in reversed(changes):
            listed = change.undone(listed)
        assert appended == listed, seed
