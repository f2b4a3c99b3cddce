"""What a table has gained and lost through its newest commits. Only Delta has a log that shows it."""

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from pipelines.spark.java import called
from pipelines.tables.delta.commit import FileId as FileId
from pipelines.tables.delta.edited_rows import rows_in
from pipelines.tables.delta.log import DeltaLog, metadata_of

_RULES = ("delta.constraints.", "delta.appendOnly")
_Files = dict[FileId, Mapping[str, Any]]


class Layout(NamedTuple):
    """A table's columns, and the names of those that partition it."""

    schema: StructType
    partitions: Sequence[str]


class NetChanges:
    """Those of the table at `url`. `commits` are the files of its newest commits, in order.

    earlier: its layout before them; None if they have created it.
    """

    def __init__(self, session: SparkSession, url: str, commits: Sequence[Path]) -> None:
        actions = [json.loads(line) for each in commits for line in each.read_bytes().splitlines()]
        self.added, self.removed = _net_files(actions)
        self._log = DeltaLog(session, path=url)
        self._final, before = self._log.snapshot(), int(commits[0].stem) - 1
        is_redefined = before >= 0 and any("metaData" in each for each in actions)
        self._earlier = called(self._log.java, "getSnapshotAt", before) if is_redefined else self._final
        self.layout = _layout(self._final)
        self.earlier = _layout(self._earlier) if before >= 0 else None

    def ends_with(self, definition: str) -> bool:
        """Whether they leave the table with the columns, partitions and constraints of this `metaData` action."""
        return _demands(json.loads(definition)["metaData"]) == _demands(metadata_of(self._final))

    def added_rows(self) -> DataFrame:
        """Those of the `added` files, of which there must be one."""
        return rows_in(self._log, self._final, list(self.added.values()))

    def removed_rows(self, files: Collection[FileId]) -> DataFrame:
        """Those of these `removed` files, in the `earlier` layout."""
        return rows_in(self._log, self._earlier, [self.removed[each] for each in files])


def _layout(snapshot: Any) -> Layout:
    metadata = metadata_of(snapshot)
    return Layout(_schema(metadata), metadata["partitionColumns"])


def _demands(metadata: Mapping[str, Any]) -> object:
    """What a table's definition demands of a write."""
    columns = [(each.name, each.dataType.simpleString(), each.nullable) for each in _schema(metadata)]
    rules = {name: value for name, value in metadata.get("configuration", {}).items() if name.startswith(_RULES)}
    return columns, metadata["partitionColumns"], rules


def _schema(metadata: Mapping[str, Any]) -> StructType:
    return StructType.fromJson(json.loads(metadata["schemaString"]))


def _net_files(actions: Collection[Mapping[str, Any]]) -> tuple[_Files, _Files]:
    added: _Files = {}
    removed: _Files = {}
    for action in actions:
        for kind, listed, opposite in (("add", added, removed), ("remove", removed, added)):
            if (file := action.get(kind)) is not None and opposite.pop(FileId.of(file), None) is None:
                listed[FileId.of(file)] = file
    return added, removed
