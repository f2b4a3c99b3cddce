"""Options and commands find a query by the name that its script gives it."""

from pathlib import Path

import pytest

from ops.scripts.deploy import _fresh_names
from pipelines.metastore.schedules import parse_schedule
from pipelines.plan.backfills import backfill_plans
from pipelines.plan.query_lookup import find_query
from pipelines.scripts.compiler.query_names import QueryNames
from pipelines.scripts.deployment.definition import QueryRecord, Request, Script
from statestore.errors import InvalidInput


def test_each_query_is_found_by_both_of_its_names():
    naming = QueryNames({}, {})
    given = ("Orders-EU", "orders eu", "orders", "Orders", "注文", "顧客", "x" * 70, "x" * 71)
    names = {naming.of(own, "", "", ()): own for own in given}
    assert list(names) == [find_query(own, names) for own in given] == [find_query(name, names) for name in names]
    assert "orders_eu_2" == find_query("ORDERS EU", names)
    assert not {find_query(typo, names) for typo in ("orders.eu", "在庫", "")} & names.keys()


def deployed(*given):
    naming = QueryNames({}, {})
    names = {naming.of(own, "", "", ()): own for own in given}
    return {name: QueryRecord(name, "", "", "", "", "", "", query_name=own) for name, own in names.items()}


@pytest.mark.parametrize("given", [("注文", "顧客"), ("orders-eu", "orders_eu"), ("x" * 70, "x" * 71)])
def test_queries_with_one_plain_name_keep_their_state_in_any_order(given):
    records = deployed(*given)
    naming = QueryNames(records, {})
    assert list(records)[::-1] == [naming.of(own, "", "", ()) for own in given[::-1]]
    assert all(map(naming.is_distinct, given))

    naming = QueryNames(deployed(given[1]), {})
    naming.of(given[0], "", "", ())
    with pytest.raises(InvalidInput, match="would get the state"):
        naming.of(given[1], "", "", ())


def test_another_spelling_of_a_name_is_the_same_query():
    naming = QueryNames(deployed("Orders-EU", "注文"), {})
    assert ["orders_eu", "query"] == [naming.of(own, "", "", ()) for own in ("orders eu", "顧客")]
    assert naming.is_distinct("orders eu")
    assert not naming.is_distinct("顧客")


def test_a_fresh_start_rejects_a_name_that_two_queries_have():
    def fresh(*names):
        script = Script("job.py", "code", queries=tuple(deployed("orders-eu", "orders_eu").values()))
        return _fresh_names(Request("p", Path("job.py"), start_fresh=names), script, ())

    with pytest.raises(InvalidInput, match=r"two queries.*orders_eu_2.*orders-eu"):
        fresh("orders_eu")
    assert ("orders_eu_2", "orders_eu") == fresh("orders_eu_2", "orders-eu")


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
