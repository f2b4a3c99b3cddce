"""Checks `--idempotent` and `--backfill-into` against the queries that a deploy has found."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pipelines.plan.backfills import FUNCTION
from pipelines.plan.destinations import parse_destination
from pipelines.plan.query_lookup import find_query
from pipelines.scripts.deployment.declared_tables import READS, WRITES
from pipelines.scripts.deployment.definition import QueryRecord, Request, Script
from statestore.errors import InvalidInput


def upsert_keys(idempotent: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """From the values of `--idempotent`: each query's key, which may be empty. Raises `InvalidInput`."""
    keys: dict[str, tuple[str, ...]] = {}
    for given in filter(None, idempotent):
        query, has_key, columns = given.partition("=")
        query = query.strip().lower()
        key = tuple(map(str.strip, columns.split(","))) if has_key else ()
        if has_key and not all((query, *key)):
            raise InvalidInput("--idempotent takes QUERY or QUERY=KEY[,KEY]", given=given[:100])
        if keys.setdefault(query, key) != key:
            hint = "name all columns of its key at once, with commas between them"
            raise InvalidInput("--idempotent names a query with two different keys", query=query[:100], hint=hint)
    return keys


def with_declarations(request: Request, idempotent: Sequence[str] | None, into: Sequence[str] | None) -> Request:
    """The request with the values of both options; None for one that was not given. Raises `InvalidInput`."""
    if idempotent is not None:
        keys = sorted(upsert_keys(idempotent).items())
        request = replace(request, idempotent=tuple(f"{name}={','.join(key)}" if key else name for name, key in keys))
    pairs = [each.partition("=") for each in into or () if each]
    if not all(has_destination for _, has_destination, _ in pairs):
        raise InvalidInput("--backfill-into takes QUERY=DESTINATION")
    return request if into is None else with_destinations(request, {query: given for query, _, given in pairs})


def with_destinations(request: Request, destinations: Mapping[str, str]) -> Request:
    """The request with the destinations of these queries' backfills. Raises `InvalidInput`."""
    for destination in destinations.values():
        parse_destination(destination)
    return replace(request, destinations={query.lower(): each for query, each in destinations.items()})


def by_query[T](declared: Mapping[str, T], queries: Iterable[QueryRecord]) -> dict[str, T]:
    """What is declared, by each query's name in the pipeline. Raises `InvalidInput` if its two names have different values."""
    names = {query.name: query.query_name for query in queries}
    found: dict[str, T] = {}
    for given, value in declared.items():
        if found.setdefault(find_query(given, names), value) != value:
            raise InvalidInput("an option names a query twice, with different values", query=given[:100])
    return found


def unknown_queries(request: Request, queries: Sequence[QueryRecord]) -> list[str]:
    """Each option of the request that names none of these queries, with that name."""
    names = {query.name: query.query_name for query in queries}
    named: dict[str, Iterable[str]] = {
        "--idempotent": upsert_keys(request.idempotent or ()),
        "--backfill-into": request.destinations or (),
        WRITES: request.written_tables or (),
        READS: request.read_tables or (),
        "--time-column": [each.partition("=")[0] for each in request.time_columns if "=" in each],
    }
    return [
        f"{option} {name[:100]}" for option in named for name in named[option] if find_query(name, names) not in names
    ]


def require_declared(script: Script, queries: Sequence[QueryRecord]) -> list[str]:
    """Raise `InvalidInput` if a query cannot be backfilled as declared. Returns notices about the declarations."""
    destinations = by_query(script.destinations, queries)
    _require_distinct(destinations, queries)
    plans = {query.name: query.backfill for query in queries}
    keys = by_query(upsert_keys(script.idempotent), queries)
    # A query that streams from a table has no backfills, but its rewind needs the declaration.
    for_rewinds = {query.name for query in queries if query.tables and query.declared.sink.is_batch_function}
    for name in plans.keys() & keys.keys():
        if name in destinations:
            raise InvalidInput("a query takes --idempotent or --backfill-into, not both", query=name)
        if plans[name]["method"] != FUNCTION and name not in for_rewinds:
            raise _rejected("--idempotent", name, plans[name]["reason"] or "it is corrected in place without that")
    for name in plans.keys() & destinations.keys():
        if not plans[name].get("destination"):
            raise _rejected("--backfill-into", name, plans[name]["reason"])
    unseen = [
        f"the backfill of {name[:100]} is declared, but the script has started only {', '.join(plans)}"
        for name in (*keys, *destinations)
        if name not in plans
    ]
    return [*(_what_is_sent(name, plans[name]) for name in keys if name in plans), *unseen]


def _what_is_sent(query: str, plan: Mapping[str, Any]) -> str:
    if plan["method"] != FUNCTION:
        return f"{query} cannot be backfilled, so --idempotent only lets a rewind send its foreachBatch function old rows again"
    if key := ", ".join(plan.get("key", ())):
        return f"a backfill of {query} sends its foreachBatch function only the last row of each key ({key}), and no earlier rows"
    if plan.get("sends_groups"):
        return (
            f"a backfill of {query} sends its foreachBatch function each group's current row, "
            "so it must upsert by all grouping columns, also where one is null. "
            f"To have that checked, declare its key with --idempotent {query}=KEY"
        )
    return (
        f"a backfill of {query} sends its foreachBatch function old rows again, with many rows of a key in one call. "
        "The function must pick the newest of them, which dropDuplicates does not, "
        "and must not replace a stored row by an older one. "
        f"It is safer to declare its key with --idempotent {query}=KEY"
    )


def _require_distinct(destinations: Mapping[str, str], queries: Sequence[QueryRecord]) -> None:
    used = {name for query in queries for name in (*query.topics, query.declared.sink.target)}
    for query, destination in destinations.items():
        name = parse_destination(destination).name
        if name in used:
            raise _rejected("--backfill-into", query, "a query or another backfill uses that destination")
        used.add(name)


def _rejected(option: str, query: str, reason: str) -> InvalidInput:
    hint = f"{option} '' removes what an earlier deploy has declared"
    return InvalidInput(f"the query cannot be backfilled with {option}", query=query, reason=reason, hint=hint)
