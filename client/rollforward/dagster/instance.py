"""The calls to Dagster's instance that have no public equivalent. Dagster+ allows each from user code since 1.12.0."""

from collections.abc import Mapping, Sequence
from typing import Any

import dagster as dg


def latest_check_results(instance: dg.DagsterInstance, keys: Sequence[dg.AssetCheckKey]) -> dict[dg.AssetCheckKey, Any]:
    """The latest execution of each check that has one."""
    summaries = instance.event_log_storage.get_asset_check_summary_records(keys) if keys else {}
    return {key: record for key, each in summaries.items() if (record := each.last_check_execution_record)}


def tag_run(context: dg.OpExecutionContext, tags: Mapping[str, str]) -> None:
    """Add tags to the run in progress."""
    context.instance.add_run_tags(context.run.run_id, tags)
