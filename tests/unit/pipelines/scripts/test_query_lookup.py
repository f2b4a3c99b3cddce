"""Options and commands find a query by the name that its script gives it."""

import pytest

from pipelines.metastore.schedules import parse_schedule
from pipelines.plan.backfills import backfill_plans
from pipelines.plan.query_lookup import find_query
from pipelines.scripts.compiler.query_names import QueryNames
from statestore.errors import InvalidInput


def test_each_query_is_found_by_both_of_its_names():
    naming = QueryNames({}, {})
    given = ("Orders-EU", "orders eu", "orders", "Orders", "注文", "顧客", "x" * 70, "x" * 71)
    names = {naming.of(own, "", "", ()): own for own in given}
    assert list(names) == [find_query(own, names) for own in given] == [find_query(name, names) for name in names]
    assert "orders_eu_2" == find_query("ORDERS EU", names)
    assert not {find_query(typo, names) for typo in ("orders.eu", "在庫", "")} & names.keys()


def test_a_query_of_an_earlier_release_is_found_unless_two_could_be_meant():
    assert "orders_eu" == find_query("Orders-EU", {"orders_eu": ""})
    assert "orders-eu" == find_query("Orders-EU", {"orders_eu": "", "orders_eu_2": ""})


def test_a_schedule_backfills_a_query_once_under_either_name():
    query = {"name": "orders_eu", "query_name": "Orders-EU", "topics": [], "backfill": {"method": "range"}}
    plans = backfill_plans((), {"queries": [query]}).values()
    schedule = parse_schedule("@daily", "1d", queries=["Orders-EU", "orders_eu"])
    assert ["orders_eu"] == [plan.name for plan in schedule.select(plans)]
    with pytest.raises(InvalidInput, match="no such"):
        parse_schedule("@daily", "1d", queries=["Orders-US"]).select(plans)
