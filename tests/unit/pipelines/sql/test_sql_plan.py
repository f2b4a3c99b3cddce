"""`SqlPlan` answers the same questions for a single query and a flow, so that other code need not tell them apart."""

from dataclasses import replace

import pytest

from pipelines.plan.sink import SinkPlan, sink_stage
from pipelines.plan.sql_plan import result_query, single_query, sql_plan_of
from pipelines.plan.stage import stage_of
from pipelines.plan.table_stages import in_stages
from pipelines.sql import parse_pipeline

SOURCES = """
CREATE STREAM s (k STRING KEY, v STRING, h BYTES HEADER('h')) WITH (kafka_topic='s', format='json');
CREATE TABLE t (k STRING PRIMARY KEY, v STRING) WITH (kafka_topic='t', format='json');
"""
COPY = "STREAM q AS SELECT k, v FROM s"
WINDOWED = "TABLE q AS SELECT k, COUNT(*) AS n FROM s WINDOW TUMBLING (SIZE 1 SECOND, GRACE PERIOD 1 SECOND) GROUP BY k"
FINAL = f"{WINDOWED} EMIT FINAL"
OF_TABLE = "TABLE q AS SELECT v, COUNT(*) AS n FROM t GROUP BY v"
JOINED = "TABLE q AS SELECT t.v AS v, COUNT(*) AS n FROM s JOIN t ON s.k = t.k GROUP BY t.v"


def parsed(statement):
    return parse_pipeline(f"{SOURCES} CREATE {statement};", pipeline="p", default_tasks=2)


def stages(statement):
    return [stage_of(plan) for plan in in_stages(parsed(statement).plans, "p")]


@pytest.mark.parametrize(
    ("statement", "topics", "tables", "read_in_full", "aggregations", "is_single"),
    [
        (COPY, ("s",), set(), set(), 0, [True]),
        (WINDOWED, ("s",), set(), set(), 1, [True]),
        (FINAL, ("s",), set(), set(), 1, [False]),
        (OF_TABLE, ("t",), {"t"}, set(), 1, [False, True]),
        (JOINED, ("s", "t"), {"t"}, {"t"}, 1, [False, False]),
    ],
)
def test_every_stage_gives_the_plan_of_its_query(statement, topics, tables, read_in_full, aggregations, is_single):
    chain = stages(statement)
    for plan in map(sql_plan_of, chain):
        assert ("q", topics, tables) == (plan.query.name, plan.topics, plan.tables)
        assert read_in_full == plan.tables_read_in_full
        assert {"s"} & set(topics) == plan.topics_with_headers
        assert (aggregations, not aggregations) == (len(plan.aggregations), plan.stateless)
    assert is_single == [single_query(stage) is not None for stage in chain]
    assert [chain[-1]] == [stage for stage in chain if result_query(stage)]


@pytest.mark.parametrize("statement", [COPY, WINDOWED, FINAL, JOINED])
def test_a_plan_is_stored_again_with_the_same_text(statement):
    chain = stages(statement)
    plan = sql_plan_of(chain[-1])
    assert [stage.text for stage in chain] == [stage.text for stage in plan.with_query(plan.query).stages("p")]
    changed = plan.with_query(replace(plan.query, output_topic="other")).stages("p")
    assert "other" == changed[-1].output.topic
    assert [stage.state_schema for stage in chain] == [stage.state_schema for stage in changed]


def test_a_sink_has_no_sql_plan():
    assert sql_plan_of(sink_stage("q", SinkPlan("db", "t", parsed(COPY).sources[0], is_table=False))) is None
