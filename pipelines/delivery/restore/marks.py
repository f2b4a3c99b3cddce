"""Records what a query's sink holds at a restore point."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyspark.sql import SparkSession

from pipelines.delivery.base import without_secrets
from pipelines.delivery.formats import CommitLog, sink_format
from pipelines.delivery.hadoop import Folder, table_format
from pipelines.delivery.local_paths import written_location
from pipelines.delivery.restore.base import Restorable
from pipelines.delivery.restore.delta import DeltaRestore
from pipelines.delivery.restore.files import FileRestore
from pipelines.delivery.writer import Writer

RESTORES: dict[CommitLog, Callable[[SparkSession, Folder], Restorable]] = {
    CommitLog.DELTA: DeltaRestore,
    CommitLog.FILES: FileRestore,
}


def restorable_log(session: SparkSession, writer: Writer) -> CommitLog | None:
    """The kind of log of a sink; None unless a rewind can remove its rows. It does not open the sink."""
    kind = sink_format(writer.format if writer.table is None else table_format(session, writer.table, writer.format))
    return kind.log if kind.can_restore and writer.output_mode == "append" else None


def restorable_target(session: SparkSession, writer: Writer) -> tuple[CommitLog, Folder] | None:
    """The kind of log and the folder of a sink; None unless a rewind can remove its rows."""
    if (log := restorable_log(session, writer)) is None:
        return None
    path = written_location(session, writer.format, writer.options.get("path", ""), writer.table)
    return (log, Folder(session, path, writer.options)) if path else None


def mark_sink(
    session: SparkSession, writer: Writer, identity: str, *, retention_s: float, batch: int | None = None
) -> dict[str, Any] | None:
    """The mark of a sink; None if it cannot be restored. It also deletes the files removed over `retention_s` ago.

    identity: the id under which the query writes.
    batch: for a query on Spark, the last batch to include. Without it, the query must be between two batches.
    """
    if (target := restorable_target(session, writer)) is None:
        return None
    log, folder = target
    sink = RESTORES[log](session, folder)
    fields = sink.mark(identity, batch)
    sink.collect(retention_s)
    return {"log": log.value, "url": without_secrets(folder.url()), "identity": identity, **fields}
