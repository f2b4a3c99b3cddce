"""Statements that are sent one at a time, among them the examples of the SQL reference."""

import re

from pipelines.console.pull import plan_pull
from pipelines.sql import parse_statement
from tests import ROOT
from tests.unit.pipelines.sql.test_codes import DEFINED, execute


def test_a_table_with_a_window_of_many_days_can_be_read():
    definitions = execute(DEFINED + "CREATE TABLE doubled AS SELECT shop_id, total * 2 AS twice FROM totals;")
    assert 30 * 86_400_000 == list(definitions.queries())[-1].source.window_ms


def test_insert_into_keeps_its_error_policy():
    copy = "CREATE STREAM c (shop_id STRING KEY, amount INT) WITH (kafka_topic='c', value_format='json');"
    definitions = execute(f"{DEFINED}{copy} INSERT INTO c WITH (on_error='stop') SELECT * FROM orders;")
    assert "stop" == list(definitions.queries())[-1].on_error


def test_the_examples_in_the_reference_are_accepted():
    page = (ROOT / "docs" / "reference" / "sql.md").read_text()
    script = "".join(re.findall(r"```sql\n(.*?)```", page, re.DOTALL))
    definitions = execute(re.sub(r"(?m)^SELECT .*", "", script))
    queries = {query.name.upper(): query for query in definitions.queries()}
    assert len(re.findall(r"\bAS\s+SELECT\b", script)) == len(queries) > 0
    for pull in re.findall(r"(?m)^SELECT .*", script):
        select = parse_statement(pull).statement.select
        name = select.source.name.text
        assert plan_pull(select, definitions.catalogue.find(name), queries[name]).names
