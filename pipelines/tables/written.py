"""Summarizes the tables that a script's query writes, in the script's session."""

from collections.abc import Iterable, Mapping

import structlog
from pyspark.sql import SparkSession

from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.spark.commands import unlisted
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.scala import active
from pipelines.tables.base import Table, TableSpec
from pipelines.tables.declared import DeclaredTable
from pipelines.tables.formats import format_named
from pipelines.tables.open import open_table
from pipelines.tables.summary import Summaries, TableSummary
from statestore.errors import RollforwardError

log = structlog.get_logger()


def function_tables(session: SparkSession, declared: Iterable[str], seen: Mapping[str, SinkRef]) -> dict[str, Table]:
    """A function's tables that have a log, by name: the `declared` ones, and the targets of the writes `seen`."""
    tables = (DeclaredTable(session, given) for given in declared)
    refs = {**seen, **{each.given: each.ref for each in tables if each.has_delta}}
    return {name: open_table(session, _spec(ref)) for name, ref in refs.items() if format_named(ref.format).is_table}


def summaries_of(session: SparkSession, tables: Mapping[str, Table], before: Summaries) -> dict[str, TableSummary]:
    """The summaries of those tables that have a commit. One that cannot be read keeps its summary from `before`."""
    found = {}
    with active(session), unlisted(session):
        for name, table in tables.items():
            try:
                summary = table.summary(before.get(name))
            except (*CALL_ERRORS, RollforwardError) as error:
                # The message may hold a secret.
                log.warning("cannot read the metadata of a table", table=name or "the sink", kind=type(error).__name__)
                summary = before.get(name)
            if summary is not None:
                found[name] = summary
    return found


def _spec(ref: SinkRef) -> TableSpec:
    is_name = ref.kind is SinkKind.TABLE
    return TableSpec(ref.format, {}, ref.target) if is_name else TableSpec(ref.format, {"path": ref.target})
