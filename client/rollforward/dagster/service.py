"""The service as the component's ops, sensors and schedules see it. Its asset keys are converted here."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import dagster as dg

from rollforward.client import Client
from rollforward.dagster.specs import Links, RollforwardAsset

AssetEvent: TypeAlias = dg.AssetMaterialization | dg.AssetObservation | dg.AssetCheckEvaluation
# Marks the events that the component has reported, and may prune.
COMPONENT_TAG = "rollforward/component"


def own_tags(run: dg.DagsterRun) -> dict[str, str]:
    """Rollforward's tags of a run. No others are sent to the service."""
    return {name: value for name, value in run.tags.items() if name.startswith("rollforward/")}


class Service:
    """`prefix` is the component's name, and `assets` are the translated assets by the service's key."""

    def __init__(
        self, prefix: str, client: Callable[..., Client], assets: Mapping[dg.AssetKey, RollforwardAsset]
    ) -> None:
        self.client = client
        self.assets = assets
        self._prefix = prefix
        # Several topics may share a key, and nothing is sent to the service about them.
        self._originals = {asset.spec.key: key for key, asset in assets.items() if asset.kind != "topic"}
        self._links = Links({key: asset.spec.key for key, asset in assets.items()}, prefix)
        self._links_back = Links(self._originals)

    def name(self, entry: Mapping[str, Any]) -> str:
        """The project's name for one of the service's jobs, ops, sensors or schedules."""
        return f"{self._prefix}_{entry['name']}"

    def spec(self, path: Sequence[str]) -> dg.AssetSpec:
        """The project's spec of the service's asset."""
        return self.assets[dg.AssetKey(path)].spec

    def path(self, key: dg.AssetKey) -> list[str]:
        """The service's key of the project's asset."""
        return list(self._originals[key].path)

    def check(self, key: dg.AssetCheckKey) -> dict[str, Any]:
        """A check of the project, as the service names it."""
        return {"asset": self.path(key.asset_key), "name": key.name}

    def output(self, serialized: str) -> dict[str, Any]:
        """The metadata of a job's output, with links to the project's jobs and assets."""
        return self._links.in_metadata(dg.deserialize_value(serialized))

    def event(self, serialized: str) -> AssetEvent | None:
        """An event of the service under the project's key; None if the loaded definitions lack its asset."""
        event = dg.deserialize_value(serialized)
        asset = self.assets.get(event.asset_key)
        if asset is None:
            return None
        metadata = self._links.in_metadata(event.metadata)
        fields = {"asset_key": asset.spec.key, "metadata": metadata, "description": event.description}
        if isinstance(event, dg.AssetCheckEvaluation):
            return type(event)(check_name=event.check_name, passed=event.passed, severity=event.severity, **fields)
        return type(event)(partition=event.partition, tags={**(event.tags or {}), COMPONENT_TAG: "true"}, **fields)

    def materialization(self, event: dg.AssetMaterialization, at: float) -> dict[str, Any]:
        """A stored materialization as the service compares it: with the scalars and the tables of its metadata."""
        metadata = self._links_back.in_metadata(event.metadata)
        values = {label: each.value for label, each in metadata.items() if isinstance(each.value, str | int | float)}
        tables = {
            label: {
                "columns": {column.name: column.type for column in each.schema.columns},
                "rows": [record.data for record in each.records],
            }
            for label, each in metadata.items()
            if isinstance(each, dg.TableMetadataValue)
        }
        return {"asset": self.path(event.asset_key), "at": at, "values": values, "tables": tables}
