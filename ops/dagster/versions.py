"""Committed batches as materializations of results and stores, with the batch number as data version.

A query's newest batch is reported at most once per `observe_every_s`. The last batch of a burst is always reported, so
automation conditions downstream see every change, though not every batch. A new commit of a sink's table is reported in
the same way, since a backfill or a rewind makes one without a batch.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import dagster as dg
from sqlalchemy import func, select

from ops.dagster.batches import FINISHED, result_metrics, store_metrics
from ops.dagster.catalogue import table_schema
from ops.dagster.deployed import Deployed
from ops.dagster.lag import Batches
from ops.dagster.outline import Result, RowCountKind
from ops.dagster.reported import Reported, materialization
from ops.dagster.table_summaries import ROW_COUNT, SCHEMA, is_unreported, summary_metadata, target_materializations
from pipelines.metastore.registry import BatchRow, Registry
from pipelines.metastore.table_summaries import read_summaries
from pipelines.tables.summary import SINK

ACCURACY = "row count is"
_LOWER_BOUND, _UPPER_BOUND, _ESTIMATE = "a lower bound", "an upper bound", "an estimate"
# A task counts this many keys when it opens. Beyond that, its count starts from RocksDB's estimate.
_EXACT_KEYS_MAX = 100_000


def batch_materializations(
    registry: Registry,
    pipeline: Deployed,
    batches: Batches,
    reported: Mapping[dg.AssetKey, Reported],
    *,
    reported_before: float,
) -> Iterator[dg.AssetMaterialization]:
    """Yield materializations of the assets that have changed.

    Results and stores wait unless they were last reported before `reported_before`. Drivers limit the rate of targets.
    """
    keys, results = pipeline.outline.keys, pipeline.outline.results
    has_tables = any(result.has_table or result.targets for result in results)
    summaries = read_summaries(registry.engine, pipeline) if has_tables else {}

    def is_due(key: dg.AssetKey, batch: BatchRow) -> bool:
        last = reported[key].of(pipeline)
        return last.values.get(FINISHED) != batch.finished_at and last.at <= reported_before

    for result in results:
        tables, key = summaries.get(result.name, {}), keys.tables[result.name]
        yield from target_materializations(pipeline, result, tables, reported)
        batch, last = batches.get((pipeline.name, result.name)), reported[key].of(pipeline)
        sink = tables.get(SINK) if result.has_table else None
        shown = {SCHEMA: table_schema(result.columns), **(summary_metadata(sink) if sink else {})}
        if len(result.targets) == 1 and (sink := tables.get(result.targets[0].name)) is not None:
            # The only table of a function is its query's result.
            shown = {**summary_metadata(sink), **shown}
        has_new_commit = is_unreported(sink, last) and last.at <= reported_before
        if batch is None:
            # The database keeps only the newest batches of all pipelines.
            if has_new_commit and "batch" in last.values:
                yield materialization(pipeline, key, last.values["batch"], {"batch": last.values["batch"], **shown})
            continue
        identity = {"batch": batch.batch, FINISHED: dg.MetadataValue.timestamp(batch.finished_at)}
        if has_new_commit or is_due(key, batch):
            # The rows that the query has written are not those of a table, which has a count of its own or none.
            rows = {} if sink and sink.columns else _row_count(registry, pipeline, result, batch, last)
            yield materialization(pipeline, key, batch.batch, {**shown, **identity, **rows, **result_metrics(batch)})
        # A batch has only totals over its query's stores.
        sizes = store_metrics(batch) if len(result.stores) == 1 else {}
        for key in (keys.stores[store.name] for store in result.stores):
            if is_due(key, batch):
                yield materialization(pipeline, key, batch.batch, {**identity, **sizes})


def _row_count(
    registry: Registry, pipeline: Deployed, result: Result, batch: BatchRow, last: Reported
) -> dict[str, Any]:
    """Dagster metadata with a query result's row count and, if inexact, whether it is an estimate or a bound."""
    if result.rows is RowCountKind.UNKNOWN:
        return {}
    if result.rows is RowCountKind.STATE_KEYS:
        count, accuracy = batch.state_keys, _ESTIMATE if batch.state_keys > _EXACT_KEYS_MAX else ""
    else:
        count, complete = _rows_written(registry, pipeline, batch, last)
        accuracy = "" if complete else _LOWER_BOUND
    if not result.rows_exact:
        accuracy = _ESTIMATE if accuracy else _UPPER_BOUND
    return {ROW_COUNT: count, **({ACCURACY: accuracy} if accuracy else {})}


def _rows_written(registry: Registry, pipeline: Deployed, batch: BatchRow, last: Reported) -> tuple[int, bool]:
    """The number of rows that a query has written up to `batch`, and whether no batch is missing from that count.

    It is the total last reported to Dagster, plus the rows of the later batches that the database still lists.
    """
    after = last.values.get("batch", -1)
    batches, changed = (func.coalesce(func.sum(each), 0) for each in (BatchRow.batches, BatchRow.changed_keys))
    totals = select(batches, changed).where(
        BatchRow.pipeline == pipeline.name,
        BatchRow.query == batch.query,
        BatchRow.finished_at >= pipeline.deployed_at,
        BatchRow.batch > after,
        BatchRow.batch <= batch.batch,
    )
    with registry.engine.connect() as connection:
        found, rows = connection.execute(totals).one()
    complete = found == batch.batch - after and last.values.get(ACCURACY, _UPPER_BOUND) == _UPPER_BOUND
    return last.values.get(ROW_COUNT, 0) + int(rows), complete
