"""The calls to Dagster's instance that have no public equivalent. Each function works on Dagster+ since 1.12.0."""

from collections.abc import Mapping, Sequence
from typing import Any

import dagster as dg


def has_sql_storage(instance: dg.DagsterInstance) -> bool:
    """Whether this process is connected to the database of Dagster's events. On Dagster+ it is not."""
    # By name, because the class is private and may move.
    return any(each.__name__ == "SqlEventLogStorage" for each in type(instance.event_log_storage).__mro__)


def latest_check_results(instance: dg.DagsterInstance, keys: Sequence[dg.AssetCheckKey]) -> dict[dg.AssetCheckKey, Any]:
    """The latest execution of each check that has one."""
    if has_sql_storage(instance):
        # One query. Dagster+ rejects this call, and a database answers the other with one connection per check.
        found = instance.event_log_storage.get_latest_asset_check_execution_by_key(keys)
        return {key: found[key] for key in keys if key in found}
    summaries = instance.event_log_storage.get_asset_check_summary_records(keys) if keys else {}
    return {key: record for key, each in summaries.items() if (record := each.last_check_execution_record)}


def tag_run(context: dg.OpExecutionContext, tags: Mapping[str, str]) -> None:
    """Add tags to the run in progress."""
    context.instance.add_run_tags(context.run.run_id, tags)
