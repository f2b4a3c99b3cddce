"""How far the complete time trails the watermark, for each kind of query."""

from types import SimpleNamespace

import pytest

from pipelines.plan.sql_plan import sql_plan_of
from pipelines.plan.stage import stage_of
from pipelines.reads.commits import Commit, _with_script_times, _with_sql_times
from pipelines.script_runtime.queries.running import _is_complete
from pipelines.sql import parse_pipeline
from statestore.log.batch_log import Done

MINUTE = 60_000
NOW = 10_000 * MINUTE
SOURCES = "".join(
    f"CREATE STREAM {name} (id STRING) WITH (kafka_topic='{name}', value_format='json');" for name in "ab"
)
COUNT = "SELECT id, COUNT(*) AS n FROM {} WINDOW {}, GRACE PERIOD 10 MINUTES) GROUP BY id"
HOURS, SESSIONS = COUNT.format("a", "TUMBLING (SIZE 1 HOUR"), COUNT.format("a", "SESSION (30 MINUTES")
HOPS = COUNT.format("a", "HOPPING (SIZE 1 HOUR, ADVANCE BY 30 MINUTES")


@pytest.mark.parametrize(
    ("query", "unapplied", "minutes"),
    [
        (f"TABLE q AS {HOURS}", 5, 10),
        (f"TABLE q AS {HOURS} EMIT FINAL", 0, 10),
        (f"TABLE q AS {HOURS} EMIT FINAL", 5, 15),
        (f"TABLE q AS {SESSIONS}", 0, 40),
        (f"TABLE q AS {SESSIONS} EMIT FINAL", 0, 40),
        ("TABLE q AS " + COUNT.format(f"({HOPS} EMIT FINAL)", "TUMBLING (SIZE 1 DAY"), 0, 70),
        (
            "STREAM q AS SELECT a.id, 1 AS n FROM a LEFT JOIN b WITHIN 2 HOURS GRACE PERIOD 10 MINUTES ON a.id = b.id",
            5,
            135,
        ),
    ],
)
def test_sql(query, unapplied, minutes):
    plan = sql_plan_of(stage_of(parse_pipeline(f"{SOURCES} CREATE {query};", pipeline="p").plans[-1]))
    dones = [Done(1, {"now": NOW - unapplied * MINUTE}) for _ in plan.stateful]
    commit = _with_sql_times(Commit(), plan, dones, NOW)
    assert (NOW - 10 * MINUTE, NOW - minutes * MINUTE) == (commit.watermark_ms, commit.complete_ms)


@pytest.mark.parametrize(
    ("outputs", "is_complete_mode", "complete_ms"),
    [
        ({}, False, 900),
        ({"out.0": 800}, False, 800),
        ({"out.0": 500, "out.1": 0}, False, 500),
        ({"out.0": 0}, True, 900),
    ],
)
def test_a_script_on_the_engine(outputs, is_complete_mode, complete_ms):
    progress = {"max_event_time_0": 1000, "watermark": 900, "watermark.used": 800, **outputs}
    assert complete_ms == _with_script_times(Commit(), progress, is_complete_mode).complete_ms


@pytest.mark.parametrize(
    ("mode", "operator", "source", "is_complete"),
    [
        ("complete", "stateStoreSave", {"description": "KafkaV2[Subscribe[a]]"}, True),
        ("append", "symmetricHashJoin", {"description": "KafkaV2[Subscribe[a]]"}, False),
        ("append", "stateStoreSave", {"description": "FileStreamSource[/a]"}, True),
        ("complete", "stateStoreSave", {"description": "FileStreamSource[/a]"}, False),
        (
            "complete",
            "stateStoreSave",
            {"description": "DeltaSource[/a]", "metrics": {"numFilesOutstanding": "0"}},
            True,
        ),
        (
            "complete",
            "stateStoreSave",
            {"description": "DeltaSource[/a]", "metrics": {"numFilesOutstanding": "2"}},
            False,
        ),
    ],
)
def test_a_query_on_spark(mode, operator, source, is_complete):
    progress = {"stateOperators": [{"operatorName": operator}], "sources": [source]}
    assert is_complete == _is_complete(SimpleNamespace(output_mode=mode), progress)
