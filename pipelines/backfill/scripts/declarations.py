"""Checks `--idempotent` and `--backfill-into` against the queries that a deploy has found."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from pipelines.plan.backfills import FUNCTION
from pipelines.plan.destinations import parse_destination
from pipelines.scripts.deployment.definition import QueryRecord, Request, Script
from statestore.errors import InvalidInput


def with_declarations(request: Request, idempotent: Sequence[str] | None, into: Sequence[str] | None) -> Request:
    """The request with the values of both options; None for one that was not given. Raises `InvalidInput`."""
    if idempotent is not None:
        request = replace(request, idempotent=tuple(sorted({name.lower() for name in idempotent if name})))
    destinations = {}
    for query, has_destination, destination in (each.partition("=") for each in into or () if each):
        if not has_destination:
            raise InvalidInput("--backfill-into takes QUERY=DESTINATION")
        parse_destination(destination)
        destinations[query.lower()] = destination
    return request if into is None else replace(request, destinations=destinations)


def require_declared(script: Script, queries: Sequence[QueryRecord]) -> list[str]:
    """Raise `InvalidInput` if a query cannot be backfilled as declared. Returns notices about queries not seen yet."""
    _require_distinct(script.destinations, queries)
    plans = {query.name: query.backfill for query in queries}
    for name in plans.keys() & set(script.idempotent):
        if name in script.destinations:
            raise InvalidInput("a query takes --idempotent or --backfill-into, not both", query=name)
        if plans[name]["method"] != FUNCTION:
            raise _rejected("--idempotent", name, plans[name]["reason"] or "it is corrected in place without that")
    for name in plans.keys() & script.destinations.keys():
        if not plans[name].get("destination"):
            raise _rejected("--backfill-into", name, plans[name]["reason"])
    return [
        f"the backfill of {name[:100]} is declared, but the script has started only {', '.join(plans)}"
        for name in (*script.idempotent, *script.destinations)
        if name not in plans
    ]


def _require_distinct(destinations: Mapping[str, str], queries: Sequence[QueryRecord]) -> None:
    used = {name for query in queries for name in (*query.topics, query.sink.partition(" ")[2])}
    for query, destination in destinations.items():
        name = parse_destination(destination).name
        if name in used:
            raise _rejected("--backfill-into", query, "a query or another backfill uses that destination")
        used.add(name)


def _rejected(option: str, query: str, reason: str) -> InvalidInput:
    hint = f"{option} '' removes what an earlier deploy has declared"
    return InvalidInput(f"the query cannot be backfilled with {option}", query=query, reason=reason, hint=hint)
