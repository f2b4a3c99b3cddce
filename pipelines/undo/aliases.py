"""Finds the other locations under which deployed queries know a table that a rewound query writes."""

from collections.abc import Iterator
from functools import partial

from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.aliases import aliases_among, deployed_tables, other_tables
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.scripts.deployment.lineage import definitions_with
from pipelines.spark.scala import active
from pipelines.tables.sources import TableOffset
from pipelines.undo.found import FoundQuery
from pipelines.undo.points import position_of, spark_point_store


def aliases_of(found: FoundQuery, registry: Registry, location: str) -> tuple[str, ...]:
    """Those of the query's table at `location`."""
    rows = definitions_with(registry, found.row)
    if not other_tables(deployed_tables(rows), location):
        return ()
    with active(found.session):
        return aliases_among(found.session, deployed_tables(rows, partial(_ids_in_offsets, found.settings)), location)


def _ids_in_offsets(settings: Settings, row: PipelineDefinition, record: QueryRecord) -> Iterator[tuple[str, str]]:
    """Each of a query's sources with each id in its newest point, which does not say whose offset is which."""
    if not record.tables or record.engine != SPARK or record.rewind_obstacle:
        return
    if (store := spark_point_store(row, record.name, settings)) is None or not (entries := store.entries()):
        return
    for offset in filter(None, map(TableOffset.in_line, position_of(store.read(entries[-1])).offsets)):
        yield from ((location, offset.table_id) for location in record.tables)
