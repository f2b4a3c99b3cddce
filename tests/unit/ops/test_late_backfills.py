"""The backfills that are offered for a script's late rows, and what a query on Spark reports."""

import pytest

from ops.actions.late_rows import late_backfills, late_hours
from ops.cli.late_rows import show_late_rows
from ops.terminal.output import timestamp
from pipelines.metastore.registry import PipelineDefinition
from pipelines.operators.dead_letters import late_reason, with_late_times
from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput
from pipelines.script_runtime.queries.running import _batch_done
from pipelines.scripts.deployment.definition import ROLLFORWARD, SPARK, QueryRecord, Script

HOUR_MS = 3_600_000
# 2026-01-01 00:00 UTC
T0 = 1_767_225_600_000
COMMAND = "rollforward backfill p --query q --from "


def pipeline(engine=ROLLFORWARD, **backfill):
    stage = Stage("q", "q", SCRIPT, {}, (StageInput("in"),), StageOutput("out"), 1, state_schema="x")
    record = QueryRecord("q", engine, "", "", "", "", "", ("in",), backfill=backfill)
    stages = [] if engine == SPARK else [{"plan": stage.text, "batches_topic_id": "", "changelog_topic_id": ""}]
    return PipelineDefinition("p", "", [], stages, 0.0, script=Script("job.py", "", queries=(record,)).to_json())


def offered(row, *spans):
    letters = [{"query": "q", "reason": late_reason("the watermark, 5, has passed", *span)} for span in spans]
    [found] = late_backfills(row, letters)
    return [each.removeprefix(COMMAND) for each in found.commands], found.note


def test_the_range_has_the_start_and_the_end_of_each_window_in_whole_units():
    window = T0 + HOUR_MS, T0 + 2 * HOUR_MS
    assert (["2026-01-01T01:00 --to 2026-01-01T03:00"], "") == offered(pipeline(method="keys"), window)
    by_day = pipeline(method="range", unit_ms=24 * HOUR_MS, needs_current_tables=True)
    assert ["2026-01-01T00:00 --to 2026-01-02T00:00 --current-tables"] == offered(by_day, window)[0]


def test_a_time_that_no_range_can_name_is_left_out():
    spans = [(-5, -5), (-1, 0), (2**62, 2**62)]
    assert ["1970-01-01T00:00 --to 1970-01-01T01:00"] == offered(pipeline(method="keys"), *spans)[0]


def test_a_query_that_allows_no_backfill_gets_the_reason():
    commands, note = offered(pipeline(method="none", reason="it has timers"), (T0, T0))
    assert not commands and "it has timers" in note


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        (late_reason("the session was closed at", T0, T0), "closed at its time, 2026-01-01 00:00:00"),
        (late_reason("closed for", -1000, T0), "its window, 1969-12-31 23:59:59 to 2026-01-01 00:00:00"),
        (late_reason("the watermark, 0, has passed", -1, -1), "00:00:00, has passed its time, 1969-12-31 23:59:59"),
        ("user code failed: its time, 5", "its time, 5"),
    ],
)
def test_the_summary_shows_the_times_of_a_late_record_as_dates(reason, shown):
    assert with_late_times(reason, timestamp).endswith(shown)


def test_the_list_says_that_a_query_on_spark_keeps_no_late_rows(capsys):
    show_late_rows(pipeline(SPARK), [], None, as_json=False)
    assert "q runs on Spark, which counts" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("times", "watermark_ms"),
    [
        ({"eventTime": {"watermark": "2026-01-01T00:00:00.001Z"}}, T0 + 1),
        ({"eventTime": {"watermark": "1970-01-01T00:00:00.000Z"}}, None),
        ({}, None),
    ],
)
def test_a_query_on_spark_reports_the_watermark_of_its_progress(times, watermark_ms):
    progress = {"batchId": 0, "sources": [], "sink": {}, "stateOperators": [], "durationMs": {}, **times}
    assert watermark_ms == _batch_done(QueryRecord("q", SPARK, "", "", "", "", ""), progress).watermark_ms


def test_late_rows_are_grouped_by_hour_and_get_a_range_only_if_that_is_enough():
    letters = [{"query": "q", "reason": late_reason("too late", at, at)} for at in (T0, T0 + 1, T0 + HOUR_MS, 2**62)]
    by_day = late_hours(pipeline(method="range", unit_ms=24 * HOUR_MS), letters)
    day = T0, T0 + 24 * HOUR_MS
    assert [(T0 + HOUR_MS, 1, day), (T0, 2, day)] == [(each.hour_ms, each.rows, each.period) for each in by_day]
    impossible = late_hours(pipeline(method="none", reason="it has timers"), letters)[0]
    assert impossible.period is None and "it has timers" in impossible.note
