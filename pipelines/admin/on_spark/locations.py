"""Finds the URLs that the restore point of a query on Spark records."""

from __future__ import annotations

from pyspark.sql import DataFrame

from pipelines.admin.on_spark.points import Locations, StreamedTable
from pipelines.scripts.compiler.catalyst.sources import stream_sources
from pipelines.spark.hadoop import Folder
from pipelines.tables.formats import format_named, is_file_format
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer


def locations_of(frame: DataFrame, writer: Writer, checkpoint: str) -> Locations:
    """The absolute URLs of a query's checkpoint, file sink and Delta sources."""
    session = frame.sparkSession
    sink = open_sink(session, writer)
    tables = [
        StreamedTable(
            Folder(session, options["path"]).url(), [key for key in options if options[key].lower() == "true"]
        )
        for name, options in stream_sources(frame)
        if format_named(name).has_versions
    ]
    file_sink = Folder(session, sink.path).url() if is_file_format(sink.spec.format) and sink.path else ""
    return Locations(Folder(session, checkpoint).url(), file_sink, tables)
