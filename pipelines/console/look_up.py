"""Looks up the rows of one key in a table's state store, without parsing any SQL."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import sql_queries
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan import Query
from pipelines.reads.expressions import Spark
from pipelines.reads.keys import typed_key
from pipelines.reads.store_reader import Row, StoreReader
from pipelines.reads.stored_table import completing
from pipelines.sql.codes import Code
from pipelines.sql.error import invalid_input
from statestore.store import Isolation

_TABLES_MAX = 256


@dataclass(frozen=True)
class _Table:
    """A cached reader of one table.

    `deployed` is the pipeline's list of stages, which is compared to detect a redeploy.
    """

    deployed: object
    query: Query
    reader: StoreReader
    completed: Callable[[Iterator[Row]], Iterator[Row]]


class LookUps:
    """Looks up keys in tables. Caches each table's plan and connections until its pipeline changes. Thread-safe."""

    def __init__(self, settings: Settings, registry: Registry, spark: Spark) -> None:
        self._settings, self._registry, self._spark = settings, registry, spark
        self._tables: dict[tuple[str, str], _Table] = {}

    def rows(self, pipeline: str, table: str, key: str, isolation: Isolation) -> list[dict[str, Any]]:
        """Look up a table's rows for one key, which is given as a string.

        Raises `InvalidInput` if the pipeline has no such aggregation.
        """
        definition, name = self._registry.pipeline(pipeline), table.lower()
        found = self._tables.get((pipeline, name))
        if found is None or found.deployed != definition.queries:
            if len(self._tables) >= _TABLES_MAX:
                self._tables.clear()
            found = self._tables[pipeline, name] = self._table(definition, table)
        entries = found.reader.find(typed_key(found.query, key), isolation)
        return [
            row.key | {each.name: row.value[each.name] for each in found.query.outputs}
            for row in found.completed(entries)
            if row.passes_having is not False
        ]

    def _table(self, definition: PipelineDefinition, table: str) -> _Table:
        stores = {each.query.name: each for each in sql_queries(definition) if not each.query.stateless}
        deployed = stores.get(table.lower())
        if deployed is None:
            raise invalid_input(
                Code.NOT_QUERYABLE,
                "pipeline has no such table with a store",
                table=table,
                stores=", ".join(stores) or "none",
                hint="read other tables with SELECT",
            )
        reader = StoreReader(deployed, self._settings, self._registry)
        return _Table(definition.queries, deployed.query, reader, completing(deployed.query, self._spark))
