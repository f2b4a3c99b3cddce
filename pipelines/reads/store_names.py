"""Finds a store by its name, among the tables of SQL pipelines and the aggregates of scripts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pipelines.metastore.deploy import DeployedQuery, deployed_queries, sql_queries
from pipelines.metastore.registry import Registry
from pipelines.reads.store_reader import find_store
from statestore.errors import InvalidInput


def aggregate_of(deployed: DeployedQuery) -> Mapping[str, Any] | None:
    """The metadata about its aggregation that a deployed PySpark stage's definition holds; None if it has none."""
    definition = deployed.stage.definition
    return definition.get("aggregate") if isinstance(definition, dict) else None


def script_stores(registry: Registry) -> dict[tuple[str, str], DeployedQuery]:
    """The stages of scripts that have an aggregation, by pipeline and store name.

    A query's last aggregation has the query's name. An earlier one has its stage's name, or `<query>-s1` in the first
    stage.
    """
    found: dict[tuple[str, str], DeployedQuery] = {}
    for deployed in (each for row in registry.pipelines() for each in deployed_queries(row) if aggregate_of(each)):
        place = (deployed.pipeline, deployed.stage.query)
        if earlier := found.get(place):
            found[place[0], earlier.stage.name if earlier.stage.upstream else f"{place[1]}-s1"] = earlier
        found[place] = deployed
    return found


def find_any_store(registry: Registry, store: str) -> DeployedQuery:
    """Find the store named `store` or `pipeline.store`, among both SQL tables and the aggregations of PySpark scripts."""
    pipeline, _, name = store.rpartition(".")
    scripts = script_stores(registry)
    found = [(place[0], each) for place, each in scripts.items() if place[1] == name and pipeline in ("", place[0])]
    if not found:
        return find_store(registry, store, [".".join(place) for place in scripts])[1]
    found += [
        (row.name, each)
        for row in registry.pipelines()
        for each in sql_queries(row)
        if each.query.store == name and pipeline in ("", row.name)
    ]
    if len(found) > 1:
        known = ", ".join(f"{owner}.{name}" for owner, _ in found)
        raise InvalidInput("store name is ambiguous", store=store, stores=known, hint="use one of the listed names")
    return found[0][1]
