"""Opens a table with the code of its format."""

from contextlib import closing

from pyspark.sql import SparkSession

from pipelines.tables.base import Mark, Table, TableSpec
from pipelines.tables.catalog import table_format
from pipelines.tables.delta import append as delta_appends
from pipelines.tables.delta.table import DeltaTable
from pipelines.tables.files.appended import APPENDS
from pipelines.tables.files.table import AppendedFolder, FileTable
from pipelines.tables.formats import CommitLog, format_named
from pipelines.tables.iceberg.table import IcebergTable
from pipelines.tables.jdbc.connection import Connection
from pipelines.tables.jdbc.table import JdbcTable
from pipelines.tables.writer import Writer
from pipelines.tables.writes.base import Write

_BY_LOG: dict[CommitLog, type[Table]] = {
    CommitLog.DELTA: DeltaTable,
    CommitLog.FILES: FileTable,
    CommitLog.ICEBERG: IcebergTable,
}
# How the descriptions of Spark's sinks begin.
_FILE_SINK, _DELTA_SINK = "FileSink[", "DeltaSink["


def open_table(session: SparkSession, spec: TableSpec) -> Table:
    """The table, whose format must be known."""
    if spec.format.lower() == "jdbc":
        return JdbcTable(session, spec)
    return _BY_LOG.get(format_named(spec.format).log, Table)(session, spec)


def open_folder(session: SparkSession, path: str) -> Table:
    """The folder of a file sink in any format."""
    return FileTable(session, TableSpec("parquet", {"path": path}))


def open_marked(session: SparkSession, mark: Mark) -> Table:
    """The sink at the URL of a restore point's mark."""
    if mark["log"] == APPENDS:
        return AppendedFolder(session, TableSpec("parquet", {"path": mark["url"], "owner": mark["owner"]}))
    if mark["log"] == CommitLog.FILES:
        return open_folder(session, mark["url"])
    return open_table(session, TableSpec(mark["log"], {"path": mark["url"]}))


def open_sink(session: SparkSession, writer: Writer) -> Table:
    """The sink of a streaming query. A table that exists has its own format."""
    name = writer.format if writer.table is None else table_format(session, writer.table, writer.format)
    spec = TableSpec(name.lower(), writer.options, writer.table, writer.partition_by)
    return _BY_LOG.get(format_named(name).log, Table)(session, spec)


def open_started_sink(session: SparkSession, writer: Writer, description: str) -> Table:
    """The same once Spark has made the sink and has described it. Only Spark knows all classes of file formats."""
    if description.startswith(_FILE_SINK):
        return open_folder(session, description[len(_FILE_SINK) : -1])
    if description.startswith(_DELTA_SINK):
        return DeltaTable(session, TableSpec("delta", {"path": description[len(_DELTA_SINK) : -1]}, writer.table))
    return open_sink(session, writer)


def open_written(write: Write, kind: str) -> Table:
    """The target of a function's write, given the kind of its `destination`."""
    spec = TableSpec(write.format if kind == "files" else kind, write.options, write.table)
    return open_table(write.frame.sparkSession, spec)


def has_session_transaction(session: SparkSession) -> bool:
    """Whether the script has given all writes of this session an id by which a table skips a repeat."""
    return bool(session.conf.get(delta_appends.SESSION_TRANSACTION + "txnAppId", None))


def clear_session_transaction(session: SparkSession) -> None:
    """Remove that id from a copy of the script's session."""
    for name in ("txnAppId", "txnVersion"):
        session.conf.unset(delta_appends.SESSION_TRANSACTION + name)


def database_has_table(write: Write) -> bool | None:
    """Whether the table of a write to a database exists; None for any other write. Raises Spark's error in an outage."""
    if write.format != "jdbc" or write.table is not None:
        return None
    with closing(Connection(write)) as connection:
        return connection.has_table()


def drop_database_table(write: Write) -> None:
    """Drop the table of a write to a database, if it exists."""
    with closing(Connection(write)) as connection:
        if connection.has_table():
            # As in Spark, the option is SQL.
            connection.update(f"DROP TABLE {write.option('dbtable')}")
