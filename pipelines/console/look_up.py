"""The rows of one key, from a table's store, without parsing any SQL."""

from __future__ import annotations

from typing import Any

from pipelines.deploy import sql_queries
from pipelines.reads.expressions import Spark
from pipelines.reads.keys import typed_key
from pipelines.reads.store_reader import StoreReader
from pipelines.reads.stored_table import with_computed
from pipelines.registry import Registry
from pipelines.settings import Settings
from pipelines.sql.codes import Code
from pipelines.sql.error import invalid_input
from statestore.store import Isolation


def look_up(
    pipeline: str, table: str, key: str, isolation: Isolation, *, settings: Settings, registry: Registry, spark: Spark
) -> list[dict[str, Any]]:
    """`key` is as for `typed_key`. Raises `InvalidInput` if the pipeline has no such aggregation."""
    stores = {each.query.name: each for each in sql_queries(registry.pipeline(pipeline)) if not each.query.stateless}
    deployed = stores.get(table.lower())
    if deployed is None:
        raise invalid_input(
            Code.NOT_QUERYABLE,
            "pipeline has no such table with a store",
            table=table,
            stores=", ".join(stores) or "none",
            hint="read other tables with SELECT",
        )
    query = deployed.query
    entries = StoreReader(deployed, settings, registry).find(typed_key(query, key), isolation)
    return [
        row.key | {each.name: row.value[each.name] for each in query.outputs}
        for row in with_computed(query, entries, spark)
        if row.passes_having is not False
    ]
