"""Every stateful operator drops the late rows that Spark drops, in the triggers that Spark runs, at Spark's watermarks."""

import json

import pytest

from ops.machine.environment import script_jars
from tests.support.differential.late_rows import QUERIES, late_waves, script_of
from tests.support.differential.session import mostly_full, start_comparison_session
from tests.support.pyspark_jobs.oracle import assert_same, compiled, our_triggers, spark_triggers, started, why_on_spark


@pytest.fixture(scope="module")
def session(machine, tmp_path_factory):
    return start_comparison_session(machine, tmp_path_factory.mktemp("spark"), script_jars())


def written(folder, mode, result):
    folder.mkdir(exist_ok=True)
    (folder / "job.py").write_text(script_of(mode, result))
    return folder / "job.py"


@pytest.mark.prerelease
@pytest.mark.parametrize("name", mostly_full(QUERIES, "distinct-key"))
def test_late_rows_and_triggers_agree_with_spark(session, tmp_path, name):
    script = written(tmp_path, *QUERIES[name])
    expected, _ = spark_triggers(session, script, late_waves(), tmp_path)
    # `applyInPandasWithState` is called once per key and batch, so its rows depend on how a trigger is split.
    actual = our_triggers(session, script, late_waves(), parts=1 if name.startswith("group-state") else 2)
    assert_same(expected, actual)


@pytest.mark.full
@pytest.mark.parametrize("condition", ["RANGE", "SAME_TIME"])
def test_a_semi_join_has_the_left_rows_of_spark_s_inner_join(session, tmp_path, condition):
    """Spark's own semi join misses a match whose rows arrive in the trigger that evicts them, although neither is late."""
    scripts = [written(tmp_path / how, "append", f"join('{how}', {condition})") for how in ("inner", "semi")]
    inner, semi = (spark_triggers(session, each, late_waves(), each.parent)[0] for each in scripts)
    seen = set()
    for trigger in (each for wave in inner for each in wave):
        trigger.rows = list({json.dumps(json.loads(row)[:4]) for row in trigger.rows} - seen)
        seen.update(trigger.rows)
    assert_same(inner, our_triggers(session, scripts[1], late_waves(), parts=2))
    assert {row for wave in semi for trigger in wave for row in trigger.rows} < seen


@pytest.mark.parametrize(
    "result",
    [
        "timed().dropDuplicates(['user']).union(timed('returns'))",
        "windows(echoed(timed(), 'EventTime', 'shop').withWatermark('ts', '1 hour'))",
    ],
)
def test_a_watermark_that_holds_back_an_earlier_operator_leaves_a_new_query_to_spark(session, tmp_path, result):
    frame, writer = started(written(tmp_path, "append", result))
    assert "holds back a stateful operator" in why_on_spark(frame)
    assert "" == why_on_spark(frame, deployed=tuple(stage for stage, _ in compiled(frame, writer).stages))
