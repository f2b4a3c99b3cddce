"""Reduces the events of `observe_pipelines` to changes and a slow heartbeat, to spare a user's Dagster.

Lag, sizes and counts move all the time, so an event in which only they differ waits for the heartbeat. The batches of
results are not held back, because they trigger the user's assets.
"""

import re
import time
from collections.abc import Mapping

import dagster as dg

from ops.dagster import live, overview, status
from ops.dagster.deployed import displayable_pipelines, opened
from ops.dagster.reported import DEPLOYED_AT, AssetEvent, History, Reported, is_check_due, without_numbers
from ops.observability.states import RECOVERING
from pipelines.config.settings import Settings

HEARTBEAT_S = 300.0
_IDENTITY = (status.STATE, status.REVISION, status.RUNNING_REVISION, "pid", "agent", DEPLOYED_AT)
_TEXTS = (status.STATUS, "lag is unknown")
# In a row of the overview, the lag ends the first line.
_LAG = re.compile(" · .*")


def tick(settings: Settings, history: History, cursor: str | None) -> dg.SensorResult:
    """A tick of `observe_pipelines`, without the events that can wait."""
    result = live.tick(settings, history, cursor)
    if not result.asset_events:
        return result
    with opened(settings) as registry:
        keys = [pipeline.outline.keys for pipeline in displayable_pipelines(registry)]
    stored = history.latest([overview.KEY, *(key for each in keys for key in (each.job, *each.stores.values()))])

    def is_due(event: AssetEvent) -> bool:
        if isinstance(event, dg.AssetCheckEvaluation):
            check = history.checks([event.asset_check_key]).get(event.asset_check_key)
            return is_check_due(event, check, heartbeat_s=HEARTBEAT_S)
        last = stored.get(event.asset_key)
        return last is None or _differs(event, last) or time.time() - last.at >= HEARTBEAT_S

    # A job's materialization and its check are reported together.
    due = {event.asset_key for event in result.asset_events if is_due(event)}
    events = [event for event in result.asset_events if event.asset_key in due]
    summary = (
        f"{result.skip_reason and result.skip_reason.skip_message}; held back: {len(result.asset_events) - len(events)}"
    )
    return dg.SensorResult(asset_events=events, cursor=result.cursor, skip_reason=summary)


def _differs(event: dg.AssetMaterialization | dg.AssetObservation, last: Reported) -> bool:
    new, old = {label: entry.value for label, entry in event.metadata.items()}, last.values
    if event.asset_key == overview.KEY:
        return _verdicts(new) != _verdicts(old)
    # The numbers of a recovery are its progress.
    if new.get(status.STATE) == RECOVERING or any(new.get(label) != old.get(label) for label in _IDENTITY):
        return True
    return any(without_numbers(str(new.get(label))) != without_numbers(str(old.get(label))) for label in _TEXTS)


def _verdicts(rows: Mapping[str, object]) -> dict[str, str]:
    return {label: without_numbers(_LAG.sub("", str(row), count=1)) for label, row in rows.items()}
