"""The `--writes` on a rewind's own line."""

from collections.abc import Collection, Sequence

from pipelines.metastore.registry import PipelineDefinition
from pipelines.scripts.deployment.declared_tables import WRITES, parsed_tables
from pipelines.scripts.deployment.definition import TablesByQuery
from pipelines.scripts.deployment.lineage import deployed_queries, resolve_queries
from statestore.errors import InvalidInput


def promised_tables(rows: Sequence[PipelineDefinition], pipeline: str, writes: Sequence[str]) -> TablesByQuery:
    """By `pipeline.query`, the paths and names that the options give. Raises `InvalidInput` unless each has a function."""
    functions = {each.name for each in deployed_queries(rows) if each.record.declared.sink.is_batch_function}
    promised: dict[str, tuple[str, ...]] = {}
    for given, tables in parsed_tables(WRITES, writes).items():
        (name,) = resolve_queries(rows, pipeline, [given])
        if name not in functions:
            hint = "a plain sink needs no declaration"
            raise InvalidInput(f"{WRITES} names a query without a foreachBatch function", query=name, hint=hint)
        promised[name] = (*promised.get(name, ()), *tables)
    return promised


def require_taken(promised: TablesByQuery, taken: Collection[str]) -> None:
    """Raise `InvalidInput` if a promise is for a query that the rewind does not take."""
    if others := [name for name in promised if name not in taken]:
        hint = "add it with --query or --downstream, or leave it out"
        raise InvalidInput(f"{WRITES} names a query that is not rewound", query=others[0], hint=hint)
