"""Compares the files that a Delta commit has removed with those that it has added, to find the rows that it changed."""

import json
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.scala import option, seq, sql_object
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.time_column import (
    DAY_S,
    HOUR_S,
    NO_TIME,
    NUMBER,
    TEXT,
    TIMESTAMP,
    TimeColumn,
    epoch_seconds,
    quoted,
)
from pipelines.tables.writes.rows import hash_of

# An action of the log that adds or removes a file.
File = Mapping[str, Any]
_SIDE, _BALANCE = "rollforward_side", "rollforward_balance"
_PHYSICAL_NAME = "delta.columnMapping.physicalName"


class EditedRows:
    """The rows of the commit with these `actions`, with the columns that the table has in `snapshot`.

    changes_definition: its removed files may have other columns.
    """

    def __init__(self, log: DeltaLog, snapshot: Any, actions: Sequence[Mapping[str, Any]]) -> None:
        self._log, self._snapshot = log, snapshot
        self._removed: list[File] = [each["remove"] for each in actions if "remove" in each]
        self._added: list[File] = [each["add"] for each in actions if "add" in each]
        self.changes_definition = any("metaData" in each for each in actions)

    def lost(self) -> DataFrame:
        """The rows that it has deleted, and the old versions of those that it has updated.

        Reading them fails once VACUUM has deleted their files.
        """
        return _surplus(self._rows(self._removed), self._rows(self._added))

    def written(self) -> DataFrame:
        """The rows that it has inserted, and the new versions of those that it has updated."""
        return _surplus(self._rows(self._added), self._rows(self._removed))

    def lost_hours(self, time: TimeColumn, seconds: range, compared: Collection[str]) -> set[int]:
        """The hours since 1970, among these times, in which it has deleted a row or changed one of these columns.

        If its files cannot be read, they are all hours that their statistics do not rule out.
        """
        path = _physical_path(json.loads(self._snapshot.metadata().schemaString()), time.path)

        def hours_of(file: File) -> range:
            span = time_span(file, path, time.kind) or seconds
            return range(max(span.start, seconds.start) // HOUR_S, (min(span.stop, seconds.stop) - 1) // HOUR_S + 1)

        def rows(files: Sequence[File]) -> DataFrame:
            found = self._rows(list(filter(hours_of, files))).where(time.between(seconds.start, seconds.stop))
            names = {name.lower() for name in (*compared, time.path[0])}
            return found.select(*(quoted(name) for name in found.columns if name.lower() in names))

        possible = {hour for file in self._removed for hour in hours_of(file)}
        if not possible or self.changes_definition:
            return possible
        try:
            lost = _surplus(rows(self._removed), rows(self._added))
            return {hour for (hour,) in lost.selectExpr(f"floor(({time.sql}) / {HOUR_S})").distinct().collect()}
        except SPARK_ERRORS:
            return possible

    def _rows(self, files: Sequence[File]) -> DataFrame:
        return rows_in(self._log, self._snapshot, files)


def rows_in(log: DeltaLog, snapshot: Any, files: Sequence[File]) -> DataFrame:
    """The rows of these files, without those that their deletion vectors name, and with the snapshot's columns."""
    actions = sql_object("delta.actions.Action")
    added = [actions.fromJson(json.dumps({"add": _as_added(file)})) for file in files]
    return DataFrame(log.java.createDataFrame(snapshot, seq(added), False, option()), log.session)


def row_hash(rows: DataFrame) -> Column:
    """A hash of all their columns."""
    return hash_of((F.col(quoted(field.name)), field.dataType) for field in rows.schema)


def _surplus(rows: DataFrame, others: DataFrame) -> DataFrame:
    """Those of the rows that `others` has less often."""
    both = rows.withColumn(_SIDE, F.lit(1)).union(others.withColumn(_SIDE, F.lit(-1)))
    counted = both.withColumn(_BALANCE, F.sum(_SIDE).over(Window.partitionBy(row_hash(rows))))
    return counted.where(f"{_SIDE} = 1 AND {_BALANCE} > 0").drop(_SIDE, _BALANCE)


def _as_added(file: File) -> dict[str, Any]:
    # Some writers leave the size out of a removal. Spark would skip an empty file, but fails on one that is too short.
    kept = {name: file[name] for name in ("path", "deletionVector", "stats") if file.get(name)}
    return {**kept, "partitionValues": file.get("partitionValues") or {}, "size": file.get("size") or 1}


def _physical_path(schema: Mapping[str, Any], path: Sequence[str]) -> list[str]:
    """The names under which the log has a column and its nested fields."""
    names = []
    for name in path:
        field = next(each for each in schema["fields"] if each["name"].lower() == name.lower())
        names.append(field["metadata"].get(_PHYSICAL_NAME, field["name"]))
        schema = field["type"]
    return names


def time_span(file: File, path: Sequence[str], kind: str) -> range | None:
    """The epoch seconds that a file's rows can have in a time column of this kind; None if the log does not say."""
    if kind == TEXT:
        return None
    try:
        if (value := (file.get("partitionValues") or {}).get(path[0])) is not None:
            # A timestamp may be in the zone of its writer.
            margin_s, time_s = DAY_S if kind == TIMESTAMP else 0, _seconds(value, kind)
            return range(time_s - margin_s, time_s + margin_s + 1)
        statistics = json.loads(file["stats"])
        least, most = statistics["minValues"], statistics["maxValues"]
        for name in path:
            least, most = least[name], most[name]
        # Numbers of different lengths may have different units.
        if kind == NUMBER and len(str(int(least))) != len(str(int(most))):
            return None
        return range(_seconds(least, kind), _seconds(most, kind) + 1)
    except KeyError, TypeError, ValueError, OverflowError:
        return None


def _seconds(value: Any, kind: str) -> int:
    if kind != NUMBER:
        time = datetime.fromisoformat(value)
        return int(time.replace(tzinfo=time.tzinfo or UTC, microsecond=0).timestamp())
    (time_s,) = epoch_seconds(pa.array([int(value)], pa.int64())).tolist()
    if time_s == NO_TIME:
        raise ValueError(value)
    return int(time_s)
