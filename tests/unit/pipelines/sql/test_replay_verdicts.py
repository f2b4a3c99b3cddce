"""Whether the clock or chance decides which rows a SQL query gives."""

import pytest

from pipelines.metastore.results import plans_to_deploy
from pipelines.plan.backfills import NONE, sql_backfill_plan
from pipelines.plan.replay import Cause
from pipelines.plan.sql_plan import sql_plan_of
from pipelines.plan.sql_replay import sql_verdict
from pipelines.plan.stage import stage_of
from pipelines.sql import parse_pipeline

SOURCES = """
CREATE STREAM sales (shop STRING, amount BIGINT, due BIGINT) WITH (kafka_topic='sales', value_format='json');
CREATE TABLE shops (shop STRING PRIMARY KEY, closes BIGINT) WITH (kafka_topic='shops', value_format='json');
"""
HOURLY = "TABLE result AS SELECT shop, SUM(amount) AS total FROM sales WINDOW TUMBLING (SIZE 1 HOUR) {} GROUP BY shop"
JOINED = "STREAM result AS SELECT s.shop, {} FROM sales s JOIN shops p ON s.shop = p.shop {}"
STAMPED = "(SELECT shop, due, UNIX_TIMESTAMP() AS seen FROM sales)"


def plan_of(query):
    parsed = parse_pipeline(f"{SOURCES} CREATE {query};", pipeline="shop", default_tasks=1)
    return sql_plan_of(stage_of(plans_to_deploy(parsed, [])[-1]))


@pytest.mark.parametrize(
    ("query", "decides"),
    [
        (HOURLY.format(""), False),
        (HOURLY.format("WHERE due > UNIX_TIMESTAMP()"), True),
        ("TABLE result AS SELECT shop, MAX(UNIX_TIMESTAMP()) AS seen FROM sales GROUP BY shop", False),
        ("TABLE result AS SELECT UNIX_DATE() AS d, COUNT(*) AS n FROM sales GROUP BY UNIX_DATE()", True),
        ("STREAM result AS SELECT shop, UUID() AS id, UNIX_TIMESTAMP() AS seen FROM sales", False),
        ("STREAM result AS SELECT shop FROM sales WHERE RANDOM() < 0.5", True),
        ("TABLE result AS SELECT * FROM shops WHERE closes > UNIX_TIMESTAMP()", True),
        (JOINED.format("UNIX_TIMESTAMP() AS seen", ""), False),
        (JOINED.format("amount", "WHERE closes > UNIX_TIMESTAMP()"), True),
        (f"TABLE result AS SELECT shop, MAX(seen) AS seen FROM {STAMPED} t GROUP BY shop", False),
        (f"TABLE result AS SELECT shop, COUNT(*) AS n FROM {STAMPED} t WHERE due > seen GROUP BY shop", True),
    ],
)
def test_the_clock_counts_only_where_it_decides_which_rows_exist(query, decides):
    assert ((Cause.CLOCK,) if decides else ()) == sql_verdict(plan_of(query)).against_rewinds


def test_a_window_that_selects_by_the_clock_cannot_be_backfilled():
    plan = sql_backfill_plan(plan_of(HOURLY.format("WHERE due > UNIX_TIMESTAMP()")))
    assert (NONE, Cause.CLOCK.text) == (plan.method, plan.reason)
