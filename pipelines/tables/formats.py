"""What each format can do. Code asks a format's descriptor instead of comparing its name."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from pipelines.tables.write_terms import AT_LEAST_ONCE as AT_LEAST_ONCE
from pipelines.tables.write_terms import IDEMPOTENT as IDEMPOTENT

# Kinds of writes. For other connectors, such as Cassandra's, the mode `append` upserts.
APPENDING = ("jdbc", "delta", "iceberg", "table", "files", "kafka", "sqlalchemy")
# The options with which a stream from a Delta table goes on after rows were rewritten. The first that is set applies.
CHANGE_FEED, SKIP_CHANGES, IGNORE_CHANGES = CHANGE_OPTIONS = ("readChangeFeed", "skipChangeCommits", "ignoreChanges")
DELTA = "delta"
# The only format of the tables that `--writes` can declare, besides folders of files.
DECLARED_FORMAT = DELTA


class CommitLog(StrEnum):
    """The log in which a sink records its batches."""

    NONE = ""
    FILES = "files"
    DELTA = "delta"
    ICEBERG = "iceberg"


@dataclass(frozen=True)
class Format:
    """The descriptor of a format. The defaults describe a connector of which nothing is known.

    exactly_once: why a replayed batch is not written twice; empty if it may be.
    is_table: its log names the query of each batch, so several queries can write to it.
    can_backfill: a backfill can replace some of its rows.
    can_restore: a rewind can remove the rows that a query has appended.
    keeps_last_value: a record supersedes the earlier ones with its key.
    has_versions: its log shows each change of rows. A stream's offsets name a version, from which it can be read again.
    has_arrow_writer: its files can be written from Arrow, and read without Spark.
    has_costly_sink: Spark's own sink spends more on each commit than Arrow's.
    is_text: its readers depend on the options of its writer. With `is_read_by_position`, also on the order of the columns.
    path_may_be_name: a `path` without a slash is the name of a table.
    export_obstacle: why a query that writes it cannot be exported to Spark; empty if it can.
    log_folder: the folder of its log, among its files.
    icon: the kind of asset for which Dagster has its logo, if that is not its name.
    """

    log: CommitLog = CommitLog.NONE
    exactly_once: str = ""
    is_table: bool = False
    can_backfill: bool = False
    can_restore: bool = False
    keeps_last_value: bool = False
    has_versions: bool = False
    has_arrow_writer: bool = False
    has_costly_sink: bool = False
    is_text: bool = False
    is_read_by_position: bool = False
    path_may_be_name: bool = False
    export_obstacle: str = ""
    log_folder: str = ""
    icon: str = ""


_FILES = Format(
    CommitLog.FILES,
    "for readers that follow _spark_metadata, as Spark does; a crash can leave other files in the folder",
    can_restore=True,
    log_folder="_spark_metadata",
)
_FORMATS = {
    # Only from these three can rows be read back and rewritten unchanged.
    "parquet": replace(_FILES, can_backfill=True, has_arrow_writer=True),
    "orc": replace(_FILES, can_backfill=True),
    "json": replace(_FILES, can_backfill=True, is_text=True),
    "avro": _FILES,
    "csv": replace(_FILES, is_text=True, is_read_by_position=True),
    **dict.fromkeys(("text", "xml"), replace(_FILES, is_text=True)),
    "delta": Format(
        CommitLog.DELTA,
        "Delta commits the query id and batch id with the rows",
        is_table=True,
        can_backfill=True,
        can_restore=True,
        has_versions=True,
        has_arrow_writer=True,
        has_costly_sink=True,
        log_folder="_delta_log",
        icon="deltalake",
    ),
    "iceberg": Format(
        CommitLog.ICEBERG,
        "Iceberg commits the query id and batch id with the rows",
        is_table=True,
        path_may_be_name=True,
        export_obstacle="the export is not tested with an Iceberg sink",
    ),
    "kafka": Format(keeps_last_value=True),
}
LOG_FOLDERS = tuple(dict.fromkeys(each.log_folder for each in _FORMATS.values() if each.log_folder))


def format_named(name: str) -> Format:
    """The descriptor of the format with this name, in any case."""
    return _FORMATS.get(name.lower(), Format())


def is_file_format(name: str) -> bool:
    """Whether a sink format name is one of Spark's file formats, such as parquet."""
    return format_named(name).log is CommitLog.FILES


def names_table(format_name: str, path: str) -> bool:
    """Whether the option `path` of this format is the name of a table."""
    return format_named(format_name).path_may_be_name and "/" not in path


def change_option(format_name: str, options: Mapping[str, str]) -> str:
    """The one of `CHANGE_OPTIONS` that applies to a stream with these options, whose names are in lower case; or ""."""
    if not format_named(format_name).has_versions:
        return ""
    enabled = {name for name, value in options.items() if value.lower() == "true"}
    # Delta still accepts this older name.
    if "readchangedata" in enabled:
        return CHANGE_FEED
    return next((name for name in CHANGE_OPTIONS if name.lower() in enabled), "")
