"""`SqlPlan` answers the same questions for a single query and a flow, so that other code need not tell them apart."""

import ast
import re
from dataclasses import replace

import pytest

from pipelines.plan.sink import SinkPlan, sink_stage
from pipelines.plan.sql_plan import result_query, single_query, sql_plan_of
from pipelines.plan.stage import stage_of
from pipelines.plan.table_stages import in_stages
from pipelines.sql import parse_pipeline
from tests import ROOT

SOURCES = """
CREATE STREAM s (k STRING KEY, v STRING, h BYTES HEADER('h')) WITH (kafka_topic='s', format='json');
CREATE TABLE t (k STRING PRIMARY KEY, v STRING) WITH (kafka_topic='t', format='json');
"""
COPY = "STREAM q AS SELECT k, v FROM s"
WINDOWED = "TABLE q AS SELECT k, COUNT(*) AS n FROM s WINDOW TUMBLING (SIZE 1 SECOND, GRACE PERIOD 1 SECOND) GROUP BY k"
FINAL = f"{WINDOWED} EMIT FINAL"
OF_TABLE = "TABLE q AS SELECT v, COUNT(*) AS n FROM t GROUP BY v"
JOINED = "TABLE q AS SELECT t.v AS v, COUNT(*) AS n FROM s JOIN t ON s.k = t.k GROUP BY t.v"

# The only modules that may test or unpack the kind of a plan.
KNOW_THE_KIND = {
    # They define the two kinds, and the interface to both.
    "pipelines/plan/flow.py",
    "pipelines/plan/sql_plan.py",
    "pipelines/plan/stage.py",
    "pipelines/plan/table_stages.py",
    # They rewrite or compare the stored fields of a plan.
    "pipelines/plan/delays.py",
    "pipelines/plan/layouts.py",
    "pipelines/plan/migration.py",
    "pipelines/plan/replacement.py",
    "pipelines/engine/rescaling.py",
    # The planner chooses the kind, and the engine compiles each.
    "pipelines/sql/planner/pipeline.py",
    "pipelines/sql/planner/query.py",
    "pipelines/engine/runners.py",
    "pipelines/engine/flow/program.py",
    "pipelines/engine/sql/program.py",
    # They show each kind to the user in its own form.
    "pipelines/console/explain.py",
    "ops/dagster/sql_outline.py",
}
KIND_NAMES = {"Flow", "flow_of", "SQL_FLOW", "SQL_QUERY"}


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
        assert set(topics) - tables == plan.streams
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


def is_kind_test(node):
    match node:
        case ast.ImportFrom(module=module, names=names):
            imported = {each.name for each in names}
            return bool(imported & KIND_NAMES) or (module == "pipelines.plan.flow" and "stages_of" in imported)
        case ast.Attribute(attr=name):
            return name == "flow" or name in KIND_NAMES
        case ast.Call(func=ast.Name(id="isinstance"), args=[_, classes]):
            # Not the syntax tree's `t.Query`.
            return bool(re.search(r"(?<![\w.])Query\b", ast.unparse(classes)))
    return False


def test_only_the_listed_modules_tell_a_flow_from_a_single_query():
    paths = [path for package in ("pipelines", "ops") for path in (ROOT / package).rglob("*.py")]
    sources = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in paths}
    found = {
        name
        for name, source in sources.items()
        if re.search(r"(?i)\bflow|_flow|sql_query|isinstance\(.*query", source)
        and any(map(is_kind_test, ast.walk(ast.parse(source))))
    }
    assert set() == found - KNOW_THE_KIND, "ask pipelines.plan.sql_plan.SqlPlan instead"
