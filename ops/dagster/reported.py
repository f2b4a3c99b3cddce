"""Helpers for sensors that report asset events.

These sensors compare what is true now with the latest materialization that Dagster has stored, and report the
difference. They need no other memory, so a tick that is killed half-way is completed by the next one.
"""

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import dagster as dg
from dagster._core.storage.event_log import SqlEventLogStorage

from ops.dagster.deployed import Deployed
from statestore.errors import text_of
from statestore.runtime.clock import Deadline

DEPLOYED_AT = "deployed at"
# The daemon looks for due sensors every 5 s. A sensor with an interval of 5 s often just misses that and waits for 10.
EVERY_TICK_S = 1
# Half of the time after which Dagster abandons a tick.
TICK_S_MAX = 30.0
_NUMBER = re.compile(r"\d[\d,.]*")
AssetEvent = dg.AssetMaterialization | dg.AssetObservation | dg.AssetCheckEvaluation


@dataclass(frozen=True)
class Reported:
    """An asset's latest materialization: its time in seconds since the epoch, and its metadata as plain values."""

    at: float = 0.0
    values: dict[str, Any] = field(default_factory=dict)

    def of(self, pipeline: Deployed) -> Reported:
        """Return this materialization, or an empty one if it is from an earlier deployment of the pipeline's name."""
        return self if self.values.get(DEPLOYED_AT) == pipeline.deployed_at else Reported()

    def rows(self, label: str) -> list[dict[str, Any]]:
        """The rows of the table in this materialization's metadata entry `label`; empty if there is no such entry."""
        return [dict(record.data) for record in self.values[label].records] if label in self.values else []


@dataclass(frozen=True)
class CheckResult:
    """A check's latest result. `in_run` is False if a sensor reported it.

    `passed` is None if a run has only planned the check.
    """

    description: str | None
    in_run: bool
    passed: bool | None = field(default=None, compare=False)
    at: float = field(default=0.0, compare=False)


class History(Protocol):
    """What a Dagster has stored: this one, or that of a user's component."""

    def latest(self, keys: Sequence[dg.AssetKey]) -> dict[dg.AssetKey, Reported]:
        """The latest materialization of each asset; an empty one for an asset that has none."""

    def checks(self, keys: Sequence[dg.AssetCheckKey]) -> Mapping[dg.AssetCheckKey, CheckResult]:
        """The latest result of each check that has one."""


@dataclass(frozen=True)
class InstanceHistory:
    """The `History` of the Dagster that runs this code."""

    instance: dg.DagsterInstance

    def latest(self, keys: Sequence[dg.AssetKey]) -> dict[dg.AssetKey, Reported]:
        return latest(self.instance, keys)

    def checks(self, keys: Sequence[dg.AssetCheckKey]) -> Mapping[dg.AssetCheckKey, CheckResult]:
        # A check that a run has only planned has no description.
        return {
            key: CheckResult(
                getattr(record.evaluation, "description", None),
                bool(record.run_id),
                getattr(record.evaluation, "passed", None),
                record.event.timestamp if record.event else 0.0,
            )
            for key, record in self._latest_executions(keys).items()
            if record is not None
        }

    def _latest_executions(self, keys: Sequence[dg.AssetCheckKey]) -> dict[dg.AssetCheckKey, Any]:
        """Dagster has no public call for this."""
        storage = self.instance.event_log_storage
        if isinstance(storage, SqlEventLogStorage):
            # One query. Dagster+ rejects this call, and a database answers the other with one connection per check.
            found = storage.get_latest_asset_check_execution_by_key(keys)
            return {key: found.get(key) for key in keys}
        summaries = storage.get_asset_check_summary_records(keys)
        return {key: summary.last_check_execution_record for key, summary in summaries.items()}


def latest(instance: dg.DagsterInstance, keys: Sequence[dg.AssetKey]) -> dict[dg.AssetKey, Reported]:
    """The latest materialization of each asset; an empty one for an asset that has none."""
    found = dict.fromkeys(keys, Reported())
    for key, event in instance.get_latest_materialization_events(keys).items():
        if event is not None and event.asset_materialization is not None:
            metadata = event.asset_materialization.metadata
            found[key] = Reported(event.timestamp, {label: entry.value for label, entry in metadata.items()})
    return found


def without_numbers(text: str | None) -> str:
    """The text without its numbers, so that an age or a count in it does not make it a new text."""
    return _NUMBER.sub("", text or "")


def is_check_due(result: dg.AssetCheckEvaluation, last: CheckResult | None, *, heartbeat_s: float) -> bool:
    """Whether to report a check's result: its outcome or the cause of its failure has changed, or `last` is old."""
    if last is None or last.in_run or last.passed != result.passed or time.time() - last.at >= heartbeat_s:
        return True
    return not result.passed and without_numbers(last.description) != without_numbers(result.description)


def version_tags(version: object) -> dict[str, str]:
    """The Dagster tags that set `version` as an asset event's user-provided data version."""
    return {"dagster/data_version": str(version), "dagster/data_version_is_user_provided": "true"}


def materialization(
    pipeline: Deployed, key: dg.AssetKey, version: object, metadata: dict[str, Any]
) -> dg.AssetMaterialization:
    """Build an asset materialization with a data version, and with the pipeline's deploy time in its metadata."""
    deployed_at = dg.MetadataValue.timestamp(pipeline.deployed_at)
    return dg.AssetMaterialization(key, metadata={**metadata, DEPLOYED_AT: deployed_at}, tags=version_tags(version))


def failure_mark(event: dg.AssetMaterialization) -> dg.AssetObservation:
    """An observation to go before a materialization that reports a failure.

    Dagster's list of events draws every materialization as a success, and only an observation with another icon.
    """
    return dg.AssetObservation(event.asset_key, "A failure has begun.", event.metadata)


def table(rows: Iterable[dict[str, str | int]], columns: dict[str, str]) -> dg.MetadataValue[Any]:
    """A metadata table; `columns` maps names to types. Dagster shows its cells as plain text."""
    schema = dg.TableSchema([dg.TableColumn(name, kind) for name, kind in columns.items()])
    return dg.MetadataValue.table([dg.TableRecord(dict(row)) for row in rows], schema)


def sweep(
    cursor: str | None, pipelines: Sequence[Deployed], events_of: Callable[[Deployed], Iterable[AssetEvent]]
) -> dg.SensorResult:
    """Run a sensor tick that collects asset events from one pipeline after another until its time is up.

    The cursor names the last one visited.

    A pipeline whose visit raises is named in the skip reason and does not affect the others.
    """
    deadline = Deadline(TICK_S_MAX)
    events: list[AssetEvent] = []
    problems = []
    for pipeline in sorted(pipelines, key=lambda pipeline: (pipeline.name <= (cursor or ""), pipeline.name)):
        if deadline.has_passed:
            break
        cursor = pipeline.name
        try:
            events += events_of(pipeline)
        except Exception as error:
            problems.append(f"{pipeline.name}: {text_of(error)}")
    summary = "; ".join([f"Asset events reported: {len(events)}", *problems])
    return dg.SensorResult(asset_events=events, cursor=cursor, skip_reason=dg.SkipReason(summary))
