"""Sensors read the latest results of all checks at once."""

from types import SimpleNamespace
from unittest.mock import patch

import dagster as dg

from ops.dagster.reported import InstanceHistory
from tests.support.ops.dagster_world import instance

__all__ = ["instance"]


def test_a_database_is_connected_to_once_and_dagster_plus_gives_the_same_results(instance):
    keys = [dg.AssetCheckKey(dg.AssetKey(asset), name) for asset in "abc" for name in "xy"]
    for key in keys[1:]:
        instance.report_runless_asset_event(dg.AssetCheckEvaluation(*key, passed=True, description=str(key)))
    storage, wanted = instance.event_log_storage, keys[:-1]
    with patch.object(storage, "index_connection", wraps=storage.index_connection) as connect:
        found = InstanceHistory(instance).checks(wanted)
    assert 1 == connect.call_count
    assert {key: str(key) for key in keys[1:-1]} == {key: each.description for key, each in found.items()}
    hosted = SimpleNamespace(get_asset_check_summary_records=storage.get_asset_check_summary_records)
    assert found == InstanceHistory(SimpleNamespace(event_log_storage=hosted)).checks(wanted)
