"""Records what a query's sink holds at a restore point."""

from typing import cast

from pyspark.sql import SparkSession

from pipelines.config.masking import without_secrets
from pipelines.spark.hadoop import Folder
from pipelines.spark.scala import active
from pipelines.tables.base import IS_FOLLOWED, Mark, Table
from pipelines.tables.catalog import written_location
from pipelines.tables.formats import CommitLog, format_named
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer


def restorable_sink(session: SparkSession, writer: Writer) -> Table | None:
    """A query's sink; None unless its format and output mode let a rewind remove rows."""
    table = open_sink(session, writer)
    return table if format_named(table.spec.format).can_restore and writer.output_mode == "append" else None


def marked_location(table: Table) -> tuple[CommitLog, str]:
    """The kind of log and the URL, by which a mark names its sink. The URL is empty if only a remote catalog knows it."""
    spec = table.spec
    path = written_location(table.session, spec.format, spec.option("path"), spec.table)
    return format_named(spec.format).log, path and Folder(table.session, path, spec.options).url()


def mark_sink(
    session: SparkSession, writer: Writer, identity: str, *, retention_s: float, batch: int | None = None
) -> Mark | None:
    """The mark of a sink; None if it cannot be restored. It also deletes the files removed over `retention_s` ago.

    identity: the id under which the query writes.
    batch: for a query on Spark, the last batch to include. Without it, the query must be between two batches.
    """
    with active(session):
        if (table := restorable_sink(session, writer)) is None:
            return None
        log, url = marked_location(table)
        if not url:
            return None
        sink = table.restorable()
        fields = sink.mark(identity, batch)
        sink.collect(retention_s)
    return cast(
        "Mark", {"log": log.value, "url": without_secrets(url), "identity": identity, IS_FOLLOWED: True, **fields}
    )
