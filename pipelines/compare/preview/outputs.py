"""Finds the tables and folders that a side has written in its sandbox, and saves their new rows and those that it captures.

No table is read whole. A Delta table's commits in the sandbox say which files it has gained and lost.
"""

import re
import threading
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from pipelines.compare.preview.case import STEPS, TOP, Definition, Output
from pipelines.compare.row_files import save_frame
from pipelines.compare.stock import kafka_records
from pipelines.config.locations import canonical_location, normalized_location
from pipelines.config.masking import without_secrets
from pipelines.script_runtime.hosting.python_files import is_within
from pipelines.scripts.compiler.kafka_options import SERVERS
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.hadoop import Folder, glob_escaped
from pipelines.spark.root_cause import summary
from pipelines.spark.sandbox import Sandbox
from pipelines.spark.scala import active
from pipelines.tables.calls.changes import Change
from pipelines.tables.catalog import describe_table
from pipelines.tables.formats import DELTA, format_named, is_file_format
from pipelines.tables.net_changes import FileId, Layout, NetChanges
from pipelines.tables.writer import Writer
from pipelines.tables.writes.base import Write

# The options of a writer on which no reader depends.
_OF_STORAGE = ("compression", "maxrecordsperfile", "partitionoverwritemode", "retention")
_COMMIT = re.compile(r"(.*)/_delta_log/(\d{20})\.json")


@dataclass(frozen=True)
class _PlainFolder:
    """A folder of files, and how to read them."""

    url: str
    format: str
    options: Mapping[str, str]
    schema: StructType


def key_of(url: str) -> str:
    """The one spelling of a location."""
    return canonical_location(normalized_location(url))


class Outputs:
    """What one script writes. Rows are saved below `folder`.

    writer: the query that is running.
    versions: those of the Delta tables that it has written.
    """

    def __init__(self, folder: Path, sandbox: Callable[[], Sandbox]) -> None:
        self.writer = TOP
        self.versions: dict[str, list[int]] = {}
        self._folder, self._sandbox = folder, sandbox
        self._lock = threading.Lock()
        self._captured: dict[str, Output] = {}
        self._tables: dict[str, str] = {}
        self._folders: dict[str, _PlainFolder] = {}
        # By the key of each written file.
        self._written: dict[str, tuple[str, str]] = {}
        # By the key of an output, what saves its rows, given the removed files whose rows are wanted too.
        self._exports: dict[str, Callable[[Output, Collection[FileId]], None]] = {}

    def capture(self, name: str, frame: DataFrame, **layout: str) -> None:
        """Keep the rows that a destination outside the sandbox would get."""
        definition = _definition(frame.schema, layout)
        with self._lock:
            known = self._captured.get(name) or self._output(name, name, (), definition)
            if known.definition.columns != definition.columns:
                known = replace(known, obstacle="its writes have different columns")
            self._captured[name] = replace(known, writers=known.writers | {self.writer})
        save_frame(known.rows, 0, frame)

    def capture_write(self, write: Write) -> None:
        """The same for a batch write."""
        kind, target, shown = write.destination({})
        if kind == "kafka":
            options = {name.lower(): value for name, value in write.options.items()}
            self.capture(topic_name(target), kafka_records(write.frame, Writer(kind, options)), **brokers_of(options))
        else:
            self.capture(without_secrets(shown), write.frame, mode=write.mode)

    def expect(self, session: SparkSession, change: Change, schema: StructType | None = None) -> None:
        """Learn how to read a target that has been written, if it is a folder of plain files."""
        path, kind = change.path, change.format
        if change.table and "/" not in change.table and (about := describe_table(session, change.table)):
            path, kind = about.get("Location", ""), about.get("Provider", "").lower()
            schema = session.table(change.table).schema if is_file_format(kind) else None
        if path and schema is not None and is_file_format(kind):
            url = Folder(session, path, change.options).url()
            options = {name: value for name, value in change.options.items() if name.lower() != "path"}
            self._folders[key_of(url)] = _PlainFolder(url, kind, options, schema)

    def note_written(self, step: int) -> None:
        """Take the files that have been written since the last call for the `writer`'s, in this step."""
        commits = defaultdict(list)
        for url in self._sandbox().take_written():
            self._written[key_of(url)] = url, self.writer
            if commit := _COMMIT.fullmatch(url):
                self._tables[key_of(commit[1])] = commit[1]
                commits[key_of(commit[1])].append(int(commit[2]))
        for table, numbers in commits.items():
            earlier = self.versions.get(table, [min(numbers) - 1] * (STEPS + 1))
            self.versions[table] = [*earlier[: step + 1], *[max(numbers)] * (STEPS - step)]

    def found(self, session: SparkSession) -> dict[str, Output]:
        """All outputs by their keys. Only captured ones have their rows yet."""
        with active(session):
            tables = filter(None, (self._table(session, key, url) for key, url in self._tables.items()))
            folders = (self._plain(session, key, each) for key, each in self._folders.items())
            found = [*self._captured.values(), *tables, *folders, *self._other_files(session)]
        return {each.key: each for each in found}

    def export(self, session: SparkSession, output: Output, removed: Collection[FileId]) -> Output:
        """Save the rows that it has gained, and those of these `removed` files."""
        self._sandbox().show_deleted_data()
        try:
            with active(session):
                if output.key in self._exports:
                    self._exports[output.key](output, removed)
        except SPARK_ERRORS as error:
            return replace(output, obstacle=f"its rows cannot be read: {summary(error)}")
        return output

    def _output(self, key: str, name: str, writers: Collection[str], definition: Definition) -> Output:
        return Output(key, name, frozenset(writers), definition, self._folder / uuid.uuid4().hex)

    def _at(self, key: str, definition: Definition) -> Output:
        writers = {writer for file, (_, writer) in self._written.items() if is_within(file, key)}
        return self._output(key, key.rpartition("/")[2], writers, definition)

    def _table(self, session: SparkSession, key: str, url: str) -> Output | None:
        commits = sorted(
            (self._sandbox().local_path(url) / format_named(DELTA).log_folder).glob(f"{'[0-9]' * 20}.json")
        )
        if not commits:
            # The script has dropped it again.
            return None
        changes = NetChanges(session, url, commits)

        def export(output: Output, wanted: Collection[FileId]) -> None:
            if changes.added:
                save_frame(output.rows, 0, changes.added_rows())
            if wanted:
                save_frame(output.removed_rows, 0, changes.removed_rows(wanted))

        self._exports[key] = export
        earlier = _table_definition(changes.earlier) if changes.earlier else None
        output, today = self._at(key, _table_definition(changes.layout)), self._sandbox().hidden_definition(url)
        is_outdated = bool(today) and not changes.ends_with(today)
        return replace(output, earlier=earlier, removed=frozenset(changes.removed), is_outdated=is_outdated)

    def _plain(self, session: SparkSession, key: str, folder: _PlainFolder) -> Output:
        names = list(_data_files(self._sandbox().local_path(folder.url)))
        partitions = {"/".join(part.partition("=")[0] for part in name.parts[:-1]) for name in names}

        def export(output: Output, _wanted: Collection[FileId]) -> None:
            reader = session.read.format(folder.format).schema(folder.schema).options(**folder.options)
            if names:
                paths = [glob_escaped(f"{folder.url}/{name}") for name in names]
                rows = reader.option("basePath", folder.url).load(paths)
                # A reader puts the partition columns last.
                save_frame(output.rows, 0, rows.select(*(rows[f"`{name}`"] for name in folder.schema.names)))

        self._exports[key] = export
        layout = {"format": folder.format, **({"partitions": max(partitions)} if names else {})}
        if format_named(folder.format).is_text:
            options = {name.lower(): value for name, value in folder.options.items()}
            shown = (name for name in sorted(options) if name not in _OF_STORAGE and "." not in name)
            layout["options"] = without_secrets(", ".join(f"{name}={options[name]}" for name in shown))
        if format_named(folder.format).is_read_by_position:
            layout["order of the columns"] = ", ".join(folder.schema.names)
        return self._at(key, _definition(folder.schema, layout))

    def _other_files(self, session: SparkSession) -> Iterator[Output]:
        own = [key_of(each) for each in [session.sparkContext.getCheckpointDir()] if each]
        known = (*self._tables, *self._folders, *own)
        for key, (url, writer) in self._written.items():
            is_data = not is_within(key, *known) and not key.rpartition("/")[2].startswith(("_", "."))
            if is_data and self._sandbox().local_path(url).exists():
                output = self._output(key, key.rpartition("/")[2], [writer], Definition(()))
                yield replace(output, obstacle="it is not a table, and was not written by `DataFrame.write`")


def brokers_of(options: Mapping[str, str]) -> dict[str, str]:
    """The part of an output's layout for a Kafka sink with these options; empty for any other."""
    return {"brokers": ",".join(sorted(options[SERVERS].replace(" ", "").split(",")))} if SERVERS in options else {}


def input_name(query: str) -> str:
    """The name and the key of the output with the rows that a query's function gets."""
    return f"input of {query}"


def topic_name(topic: str) -> str:
    """The name and the key of the output for a Kafka sink with this option."""
    return f"topic {topic.strip()}" if topic else "the topics of a column"


def _definition(schema: StructType, layout: Mapping[str, str]) -> Definition:
    return Definition(tuple((each.name, each.dataType.simpleString()) for each in schema), layout)


def _table_definition(layout: Layout) -> Definition:
    return _definition(layout.schema, {"partitions": "/".join(layout.partitions)})


def _data_files(folder: Path) -> Iterator[Path]:
    """The files that Spark's readers would take, relative to the folder."""
    for name in (each.relative_to(folder) for each in sorted(folder.rglob("*")) if each.is_file()):
        if not any(part.startswith(("_", ".")) and "=" not in part for part in name.parts):
            yield name
