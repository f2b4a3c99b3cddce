"""Finds the queries that write a folder or a table, and estimates from their batch reports what they wrote."""

from contextlib import suppress
from typing import NamedTuple

from sqlalchemy import case, func, select

from pipelines.metastore.registry import BatchRow, PipelineDefinition, Registry
from pipelines.plan.refs import WrittenTables
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.scripts.deployment.lineage import records_of
from statestore.runtime.clock import Deadline

_CACHED_S = 30.0


class Written(NamedTuple):
    """The rows of some batches, and the Unix time at which the first of them finished."""

    rows: int
    first_at: float | None


class TableWriters:
    """The queries of all pipelines that write folders or tables. A new one is found within half a minute."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._tables: WrittenTables[tuple[str, QueryRecord]] = WrittenTables(())
        self._expiry = Deadline(0.0)

    def of(self, table: str) -> list[tuple[str, QueryRecord]]:
        """The queries that write this location, each with its pipeline."""
        if self._expiry.has_passed:
            rows, _ = self._registry.readable_pipelines()
            queries = ((row.name, query) for row in rows for query in _records(row))
            self._tables = WrittenTables((table, each) for each in queries for table in each[1].written_tables)
            self._expiry = Deadline(_CACHED_S)
        return list(
            {(pipeline, query.name): (pipeline, query) for pipeline, query in self._tables.writers(table)}.values()
        )

    def written(self, pipeline: str, query: QueryRecord, *, since: float) -> Written:
        """What the query's batches wrote after this Unix time.

        Most of Spark's sinks count no rows. The batch's input then stands in, and a batch without input counts as one
        row, because it may have closed a window.
        """
        uncounted = case((BatchRow.records > 0, BatchRow.records), else_=1) if query.engine == SPARK else 0
        rows = case((BatchRow.changed_keys > 0, BatchRow.changed_keys), else_=uncounted)
        wanted = select(func.sum(rows), func.min(BatchRow.finished_at)).where(
            BatchRow.pipeline == pipeline, BatchRow.query == query.name, BatchRow.finished_at > since, rows > 0
        )
        with self._registry.engine.connect() as connection:
            total, first_at = connection.execute(wanted).one()
        return Written(int(total or 0), first_at)


def _records(row: PipelineDefinition) -> tuple[QueryRecord, ...]:
    # A corrupt definition is reported for its own pipeline.
    with suppress(LookupError, TypeError, ValueError):
        return records_of(row)
    return ()
