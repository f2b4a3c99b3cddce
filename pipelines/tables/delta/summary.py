"""Summarizes a Delta table from its log. No data file is read."""

import json
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.file_changes import FileChanges, rows_of
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.summary import TableSummary

# Beyond this many commits, one pass over the table's list of files is quicker.
_COMMITS_MAX = 200
_APPENDS = ("WRITE", "STREAMING UPDATE")


def summarize(log: DeltaLog, before: TableSummary | None) -> TableSummary:
    """The summary of the newest version. After a few commits, the rows are counted from the summary `before` them."""
    snapshot = log.snapshot()
    version, table_id = int(snapshot.version()), str(snapshot.metadata().id())
    before = before if before is not None and before.table_id == table_id else None
    if before is not None and before.commit == version:
        return before
    rows = None if before is None else _rows_after(log, before, version)
    schema = StructType.fromJson(json.loads(snapshot.metadata().schemaString()))
    commit = log.commit(version)
    return TableSummary(
        commit=version,
        at_ms=int(snapshot.timestamp()),
        operation="" if commit is None else commit.operation,
        columns=tuple((each.name, each.dataType.simpleString()) for each in schema),
        rows=_rows_of_files(log, snapshot) if rows is None else rows,
        table_id=table_id,
    )


def _rows_after(log: DeltaLog, before: TableSummary, version: int) -> int | None:
    """The rows of this version; None unless the commits since `before` have counted theirs, or those of their files."""
    if before.rows is None or not 0 < version - before.commit <= _COMMITS_MAX:
        return None
    commits = dict(log.commits(range(before.commit + 1, version + 1)))
    counts = list(map(_appended_rows, commits.values()))
    if None in counts and (changes := FileChanges.of(log, commits)) is not None and changes.net is not None:
        added, removed = changes.net
        counts = [*map(rows_of, added), *(count and -count for count in map(rows_of, removed))]
    return None if None in counts else before.rows + sum(filter(None, counts))


def _appended_rows(commit: Commit | None) -> int | None:
    if commit is None:
        return None
    if not commit.changes_rows:
        return 0
    return commit.rows if commit.operation in _APPENDS and not commit.removed else None


def _rows_of_files(log: DeltaLog, snapshot: Any) -> int | None:
    """The sum of the files' counts, less their deletion vectors; None if a file has no count."""
    written = F.get_json_object("stats", "$.numRecords").cast("long")
    deleted = F.coalesce(F.col("deletionVector.cardinality"), F.lit(0))
    files = DataFrame(snapshot.allFiles().toDF(), log.session)
    ((total, counted, rows),) = files.agg(F.count("*"), F.count(written), F.sum(written - deleted)).collect()
    return int(rows or 0) if counted == total else None
