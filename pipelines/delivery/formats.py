"""What each sink format can do. Code asks a format's descriptor instead of comparing its name."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class CommitLog(StrEnum):
    """The log in which a sink records its batches."""

    NONE = ""
    FILES = "files"
    DELTA = "delta"
    ICEBERG = "iceberg"


@dataclass(frozen=True)
class SinkFormat:
    """The descriptor of a format. The defaults describe a connector of which nothing is known.

    exactly_once: why a replayed batch is not written twice; empty if it may be.
    is_table: its log names the query of each batch, so several queries can write to it.
    can_backfill: a backfill can replace some of its rows.
    can_restore: a rewind can remove the rows that a query has appended.
    keeps_last_value: a record supersedes the earlier ones with its key.
    """

    log: CommitLog = CommitLog.NONE
    exactly_once: str = ""
    is_table: bool = False
    can_backfill: bool = False
    can_restore: bool = False
    keeps_last_value: bool = False


def _files(*, can_backfill: bool) -> SinkFormat:
    reason = "for readers that follow _spark_metadata, as Spark does; a crash can leave other files in the folder"
    return SinkFormat(CommitLog.FILES, reason, can_backfill=can_backfill, can_restore=True)


_FORMATS = {
    # Only from these can rows be read back and rewritten unchanged.
    **dict.fromkeys(("parquet", "orc", "json"), _files(can_backfill=True)),
    **dict.fromkeys(("csv", "text", "avro", "xml"), _files(can_backfill=False)),
    "delta": SinkFormat(
        CommitLog.DELTA,
        "Delta commits the query id and batch id with the rows",
        is_table=True,
        can_backfill=True,
        can_restore=True,
    ),
    "iceberg": SinkFormat(CommitLog.ICEBERG, "Iceberg commits the query id and batch id with the rows", is_table=True),
    "kafka": SinkFormat(keeps_last_value=True),
}


def sink_format(name: str) -> SinkFormat:
    """The descriptor of the format with this name, in any case."""
    return _FORMATS.get(name.lower(), SinkFormat())
