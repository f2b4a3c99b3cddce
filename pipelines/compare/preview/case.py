"""What the sides of a preview are told, and what they report. It is plain data, which is pickled."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from pipelines.compare.case import Column, Offsets
from pipelines.host.error_record import ErrorRecord
from pipelines.scripts.deployment.definition import Inspection
from pipelines.tables.net_changes import FileId
from statestore.snapshots.points import RestorePoint

# Enough for a watermark to advance, evict state and make rows late.
STEPS = 5
# By the location of each Delta table that a side has written, its pinned version, and then that after each step.
Versions = Mapping[str, Sequence[int]]
# The writer of what the script writes before its first wait.
TOP = ""


@dataclass(frozen=True)
class Member:
    """A deployed query in a preview. It has a `point`, or else the `reason` why it is left out.

    upstream: the members from whose tables it streams, by their full names.
    tables: the locations that it, or its function, is known to write.
    """

    pipeline: str
    query: str
    upstream: tuple[str, ...] = ()
    tables: tuple[str, ...] = ()
    point: RestorePoint | None = None
    reason: str = ""

    @property
    def name(self) -> str:
        """Its full name."""
        return f"{self.pipeline}.{self.query}"


@dataclass(frozen=True)
class Pins:
    """Where the tables that the queries write begin, by their URLs. Both fields are as for a `Sandbox`."""

    versions: Mapping[str, int] = field(default_factory=dict)
    times: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Place:
    """Where a side runs. `folder` is its own, within `scratch`."""

    scratch: Path
    folder: Path
    pins: Pins
    began_ms: int


@dataclass(frozen=True)
class Shape:
    """What has to agree between the two revisions of a query, and what the report says of it.

    state: on the engine, the layout of its stores.
    function: the name of its `foreachBatch` or `foreach` function, if it has one. The latter `is_per_row`.
    topics: those that it reads.
    """

    sources: tuple[tuple[str, ...], ...]
    state: object
    watermarks: tuple[str, ...]
    function: str
    topics: tuple[str, ...]
    is_per_row: bool = False


@dataclass(frozen=True)
class Reached:
    """A script at its first wait. `later_start` says where or why it may start another query."""

    shapes: Mapping[str, Shape]
    inspection: Inspection
    later_start: str


@dataclass(frozen=True)
class Start:
    """Where both sides begin a query.

    lines: each source's line in Spark's offset log.
    checkpoint: the folder to copy; None if they start with empty state, for the reason `why_empty`.
    kafka_ends: the offsets after each step.
    """

    lines: tuple[str, ...]
    checkpoint: Path | None
    kafka_ends: tuple[Offsets, ...] = ()
    why_empty: str = ""


class Task(NamedTuple):
    """A query to run. `is_called` is about its function."""

    member: Member
    start: Start
    is_called: bool


@dataclass(frozen=True)
class QueryRun:
    """One side's run of a query.

    sink: the key of the `Output` that has the rows of these `columns`. For a function, they are its input.
    changing_input: what it has read, besides pinned tables, that may differ between the sides.
    is_skipped: a query upstream of it has failed.
    """

    sink: str = ""
    columns: tuple[Column, ...] = ()
    records: int = 0
    batches: int = 0
    changing_input: tuple[str, ...] = ()
    failure: ErrorRecord | None = None
    is_skipped: bool = False


@dataclass(frozen=True)
class Definition:
    """The names and types of an output's columns, and what else its readers depend on, such as its partitions."""

    columns: tuple[tuple[str, str], ...]
    layout: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Output:
    """A table, folder, topic or other destination that a side has written.

    key: its location, or else its `name`.
    writers: the queries that have written it, or `TOP`.
    rows: the folder for the rows that the side has added.
    earlier: for a Delta table that existed, its definition at the pinned version.
    removed: the files of that version that it no longer has. `removed_rows` is the folder for the rows of some.
    obstacle: why its rows are not known.
    is_outdated: the real table has since got another definition than the side has left it with.
    """

    key: str
    name: str
    writers: frozenset[str]
    definition: Definition
    rows: Path
    earlier: Definition | None = None
    removed: frozenset[FileId] = frozenset()
    obstacle: str = ""
    is_outdated: bool = False

    @property
    def removed_rows(self) -> Path:
        """See `removed`."""
        return self.rows.with_suffix(".removed")


@dataclass(frozen=True)
class Replayed:
    """What one side has done in one pipeline. `runs` are by the queries' full names.

    deletions: the real files and folders that it would have deleted, also in the pipelines before.
    skipped: its calls to Spark that could not be redirected, and whose rows are not known.
    notices: what Python was kept from.
    files: a hash of each file that Python has written, also in the pipelines before.
    """

    runs: Mapping[str, QueryRun]
    outputs: Mapping[str, Output]
    versions: Versions
    deletions: frozenset[str] = frozenset()
    skipped: tuple[str, ...] = ()
    notices: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
