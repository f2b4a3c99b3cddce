"""Checks `--writes` and `--reads` against the queries that a deploy has found."""

from collections.abc import Iterator, Sequence

from pyspark.sql import SparkSession

from pipelines.config.masking import without_secrets
from pipelines.plan.query_lookup import find_query
from pipelines.scripts.compiler.lineage import target_location
from pipelines.scripts.deployment.declared_tables import READS, WRITES, Targets, tables_of, writes_advice
from pipelines.scripts.deployment.definition import TABLE_FIELDS, QueryRecord, Script
from pipelines.tables.declared import DeclaredTable
from statestore.errors import InvalidInput


def require_same_tables(deployed: Script, script: Script) -> None:
    """For a deploy without `--replace`. Raises `InvalidInput` if it declares other tables."""
    if any(getattr(deployed, name) != getattr(script, name) for name in TABLE_FIELDS):
        raise InvalidInput(
            f"the pipeline is deployed with other {WRITES} or {READS}", hint="use --replace to change them"
        )


def require_declarable(
    session: SparkSession, script: Script, record: QueryRecord, earlier: Sequence[QueryRecord]
) -> None:
    """Raise `InvalidInput` unless a rewind can restore what is declared for a query. The script has started the `earlier`."""
    names = {each.name: each.query_name for each in (*earlier, record)}
    for option, declared in ((WRITES, script.written_tables), (READS, script.read_tables)):
        if not record.declared.sink.is_batch_function and any(
            find_query(each, names) == record.name for each in declared
        ):
            hint = f"a plain sink needs no declaration; {option} '' removes those of an earlier deploy"
            raise InvalidInput(f"{option} names a query without a foreachBatch function", query=record.name, hint=hint)
    for given in tables_of(script.written_tables, record, earlier):
        if reason := DeclaredTable(session, given).why_not_restorable():
            hint = "a path needs a slash, as in ./orders"
            raise InvalidInput(
                f"{WRITES} takes only Delta tables and folders that a rewind can restore",
                table=given,
                reason=reason,
                hint=hint,
            )


def resolution_notices(
    session: SparkSession, script: Script, record: QueryRecord, earlier: Sequence[QueryRecord]
) -> Iterator[str]:
    """Where each table is that `--writes` names for a query, so that a misspelt one shows."""
    for given in tables_of(script.written_tables, record, earlier):
        table = DeclaredTable(session, given)
        location = without_secrets(target_location(session, table.ref))
        yield f"{WRITES} of {record.name} names {location}{'' if table.exists() else ', which does not exist yet'}"


def table_notices(records: Sequence[QueryRecord], deployed: Script | None) -> Iterator[str]:
    """What a deploy says of the declarations that it removes, and of those that are missing."""
    earlier = {each.name: each for each in deployed.queries} if deployed else {}
    pairs = [(each, earlier.get(each.name, each)) for each in records]
    for now, before in pairs:
        if removed := [each for each in before.declared_tables if each not in now.declared_tables]:
            yield f"{WRITES} no longer names {', '.join(removed)} for {now.name}; give it for every query at once"
        if advice := writes_advice(now.name, Targets(now.declared_tables, before.seen_targets)):
            yield advice[0].lower() + advice[1:].removesuffix(".")
