"""Imports aggregates and session windows. Both engines store Spark's aggregation buffers, so only the encoding changes."""

from __future__ import annotations

from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from pipelines.operators.buffers import Buffers, RestoreBuffers
from pipelines.operators.canonical import encode_keys
from pipelines.operators.event_time import event_times
from pipelines.operators.expiry import ExpiryIndex
from pipelines.operators.sessions import RestoreSessions
from pipelines.scripts.catalyst import jvm
from pipelines.scripts.catalyst.jvm import Plan
from pipelines.scripts.catalyst.nodes import Node
from pipelines.scripts.spark_state.importers import Destination, Load, imports
from pipelines.scripts.spark_state.stored import StoredOperator, columns_of, fields_of, pages, require_columns

_FORMAT = "spark.sql.streaming.aggregation.stateFormatVersion"


@imports("Aggregate")
def import_aggregate(plan: Plan, node: Node, stored: StoredOperator) -> Load:
    """Check that the stored keys and buffers are those of the aggregate, by their types and names."""
    restore = node.steps[0]
    assert isinstance(restore, RestoreBuffers | RestoreSessions)
    buffers = restore.buffers
    stored.require_kind("sessionWindowStateStoreSaveExec" if buffers.sessions else "stateStoreSave")
    parts = jvm.sql_object("catalyst.planning.PhysicalAggregation").unapply(plan).get()
    groups, frame = [each.toAttribute() for each in jvm.items(parts._1())], stored.frame()
    values, fields = columns_of(frame, "value"), fields_of(frame, "value")
    if buffers.sessions:
        # The value is the whole row. Our operators have the session after the other grouping columns.
        require_columns("key", fields[: len(groups)], groups, names=True)
        order = sorted(range(len(groups)), key=lambda at: groups[at].metadata().contains("spark.sessionWindow"))
        keys, skipped = [values[at] for at in order], len(groups)
    else:
        require_columns("key", fields_of(frame, "key"), groups, names=True)
        # Format 1 repeats the key in the value. A global aggregate has a constant key here.
        keys = columns_of(frame, "key") or [F.lit(True)]
        skipped = len(groups) if stored.batch.conf.get(_FORMAT, "1") == "1" else 0
    require_columns("aggregation buffer", fields[skipped:], node.feeds[0].columns[buffers.keys :], names=True)
    index = restore.index if isinstance(restore, RestoreSessions) and buffers.time is not None else None
    return partial(_load, frame.select(*keys, *values[skipped:]), buffers, index)


def _load(frame: DataFrame, buffers: Buffers, index: str | None, destination: Destination) -> None:
    for rows in pages(frame):
        routing = encode_keys(rows.columns[: buffers.keys - buffers.sessions], len(rows))
        keys, values = buffers.stored_keys(rows, None if buffers.sessions else routing), buffers.values(rows)
        for task, own in destination.split(routing):
            task.store(buffers.store).put(keys.take(own), values.take(own))
            if index is not None:
                ends = event_times(rows.column(buffers.keys - 1)).take(own)
                ExpiryIndex(task, index).add(ends.to_numpy(), keys.take(own))
