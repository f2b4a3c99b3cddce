"""Finds the URLs that the restore point of a query on Spark records."""

from collections.abc import Mapping, Sequence

from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.source_lines import source_keys
from pipelines.scripts.compiler.catalyst.sources import logged_sources, stream_sources
from pipelines.spark.hadoop import Folder
from pipelines.tables.formats import format_named, is_file_format
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer
from pipelines.undo.points import Locations, StreamedTable


def locations_of(frame: DataFrame, writer: Writer, checkpoint: str) -> Locations:
    """The absolute URLs of a query's checkpoint, file sink and Delta sources."""
    session = frame.sparkSession
    sink = open_sink(session, writer)
    tables = [_streamed(session, options) for name, options in stream_sources(frame) if format_named(name).has_versions]
    file_sink = Folder(session, sink.path).url() if is_file_format(sink.spec.format) and sink.path else ""
    return Locations(Folder(session, checkpoint).url(), file_sink, tables)


def tables_by_source(frame: DataFrame, lines: Sequence[str]) -> dict[str, StreamedTable]:
    """The query's Delta sources, by their keys in an offset log that has these lines."""
    sources = logged_sources(frame)
    pairs = zip(source_keys([each.name for each in sources], lines), sources, strict=True)
    return {
        key: _streamed(frame.sparkSession, each.options)
        for key, each in pairs
        if format_named(each.format).has_versions
    }


def _streamed(session: SparkSession, options: Mapping[str, str]) -> StreamedTable:
    flags = [name for name, value in options.items() if value.lower() == "true"]
    return StreamedTable(Folder(session, options["path"]).url(), flags)
