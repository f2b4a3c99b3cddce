"""The tables that `--writes` and `--reads` declare for `foreachBatch` functions, as the user names them."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from pipelines.config.masking import without_secrets
from pipelines.plan.query_lookup import find_query
from pipelines.plan.targets import is_declarable, undeclared_among
from pipelines.scripts.deployment.definition import QueryRecord, Request, TablesByQuery
from statestore.errors import InvalidInput

WRITES, READS = "--writes", "--reads"
# Each one is marked after every call.
TABLES_MAX = 50
PROMISE = (
    "that the foreachBatch function writes only through Spark, keeps no other state, and gives the same tables "
    "whenever it runs and however its input is cut into batches"
)


class Targets(NamedTuple):
    """The fields `declared_tables` and `seen_targets` of a query's record."""

    declared: Sequence[str]
    seen: Sequence[Sequence[Any]]

    @property
    def undeclared(self) -> list[str]:
        """What its function has written besides."""
        return undeclared_among([target for target, _ in self.seen], self.declared)


def with_tables(request: Request, writes: Sequence[str] | None, reads: Sequence[str] | None) -> Request:
    """The request with the values of both options; None for one that was not given. Raises `InvalidInput`."""
    written = None if writes is None else parsed_tables(WRITES, writes)
    return replace(request, written_tables=written, read_tables=None if reads is None else parsed_tables(READS, reads))


def parsed_tables(option: str, values: Sequence[str]) -> TablesByQuery:
    """The values of an option, each QUERY=TABLE[,TABLE]. Raises `InvalidInput`."""
    if any(given != without_secrets(given) for given in values):
        raise _with_credentials(option)
    pairs = (given.partition("=") for given in values if given)
    return checked_tables(
        option, [(query.strip(), [each.strip() for each in listed.split(",")]) for query, _, listed in pairs]
    )


def checked_tables(option: str, declared: Iterable[tuple[str, Sequence[str]]]) -> TablesByQuery:
    """The tables of each query, exactly as they are given. Raises `InvalidInput`."""
    found: dict[str, set[str]] = {}
    for query, tables in declared:
        if any(each != without_secrets(each) for each in (query, *tables)):
            raise _with_credentials(option)
        if not (tables and all((query, *tables))):
            raise InvalidInput(f"{option} takes QUERY=TABLE[,TABLE]", given=f"{query}={','.join(tables)}"[:100])
        found.setdefault(query.lower(), set()).update(tables)
    if any(len(tables) > TABLES_MAX for tables in found.values()):
        raise InvalidInput(f"{option} takes at most {TABLES_MAX} tables for a query")
    return {query: tuple(sorted(found[query])) for query in sorted(found)}


def _with_credentials(option: str) -> InvalidInput:
    return InvalidInput(f"{option} takes no credentials", hint="give them in the script's Spark settings")


def tables_of(declared: Mapping[str, Sequence[str]], record: QueryRecord, others: Iterable[QueryRecord]) -> list[str]:
    """What is declared for a query, under either of its names. `others` are the queries of its script."""
    if not record.declared.sink.is_batch_function:
        return []
    names = {each.name: each.query_name for each in (*others, record)}
    own = (tables for given, tables in declared.items() if find_query(given, names) == record.name)
    return list(dict.fromkeys(table for tables in own for table in tables))


def writes_option(query: str, tables: Iterable[str]) -> str:
    """The option that declares these tables, for a shell."""
    return f"{WRITES} {shlex.quote(f'{query}={",".join(tables)}')}"


def writes_advice(query: str, targets: Targets) -> str:
    """What a rewind of a function needs; empty if it has written nothing undeclared."""
    if others := [each for each in targets.undeclared if not is_declarable(each)]:
        return (
            f"A rewind cannot undo the foreachBatch function of {query}, because of writes to {', '.join(others)}. "
            "Only Delta tables and appends to folders can be declared."
        )
    if not targets.undeclared:
        return ""
    option = writes_option(query, [*targets.declared, *targets.undeclared])
    return f"To restore the tables of {query}, a rewind needs `{option}`."
