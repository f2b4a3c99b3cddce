"""What a rewind's plan says of each sink, and how changes of a file sink are undone."""

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ops.actions.rewind_readers import require_no_stream, with_spark_readers
from ops.actions.rewind_sinks import check_sink
from ops.actions.script_process import ScriptProcess
from pipelines.delivery.removed_files import Change
from pipelines.delivery.restore.plan import Effect, SinkPlan, sql_sink_plan
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from statestore.errors import InvalidInput

WRITER = SimpleNamespace(name="other", script=None, revisions=[None])


def row_of(idempotent=(), **fields):
    record = replace(QueryRecord("q", SPARK, "", "", "", "", ""), **fields)
    script = Script("job.py", "", queries=(record,), idempotent=idempotent)
    return SimpleNamespace(name="p", script=script.to_json(), revisions=[None])


def plan_of(**fields):
    return check_sink(ScriptProcess(None, row_of(**fields), print), None, "q", None)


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
