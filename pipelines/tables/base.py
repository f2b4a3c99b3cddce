"""The interface of every format. `open.py` chooses the implementation."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NotRequired, Protocol, TypedDict, TypeIs, cast

from pipelines.config.masking import without_secrets
from pipelines.tables.writer import Writer
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.types import StructType

    from pipelines.checkpoint.files import CheckpointFiles
    from pipelines.spark.hadoop import Folder
    from pipelines.tables.appenders import Appenders
    from pipelines.tables.arrow.parquet import DataFile
    from pipelines.tables.batch import Delivery
    from pipelines.tables.owner import Owner
    from pipelines.tables.slices import Replaceable
    from pipelines.tables.summary import TableSummary
    from pipelines.tables.writes.base import Call, FrameTarget, Write

OTHER_IDENTITIES: Final = "other_identities"
OWN_STAMPS: Final = "own_stamps"
IS_FOLLOWED: Final = "is_followed"
SIBLINGS: Final = "siblings"
LOST_EDITS: Final = "lost_edits"
TABLES: Final = "tables"
LATER_POINT = "choose a later time"
NOT_APPENDED = "another writer has appended rows since then, and the query has done more than append"
# Commits the files of a batch, which are given by their names in the sink's folder.
CommitFiles = Callable[[Mapping[str, "DataFile"]], None]


class MarkFields(TypedDict, total=False):
    """A format's own fields of a mark. Delta has the first three, a function's folder the last, and Spark's file sink the others."""

    table: str
    version: int
    is_catalog_managed: bool
    files: int
    digest: str
    last: int
    change: int
    batch: int | None
    owner: str


class MarkOwner(TypedDict, total=False):
    """What a mark says about its query. A point stores only the first three fields.

    identity: the id under which the query writes.
    is_followed: each later write of the query can be told from those of others, or is recorded as one that cannot.
        False if a function's tables could not be marked, and missing before 0.9.0.
    at_ms: for a function, when the marks were taken. No call was running then.
    other_identities: the ids of its other checkpoints on Spark. They are added when the point is read.
    own_stamps: for a function's table, the `stamps` of its `Owner`. They are added for a check or a restore.
    replayed: what a check has added of the replay's columns; see `replayed.py`.
    siblings: the queries of its pipeline in the code that will replay. They are added for a check.
    lost_edits: the versions of others' edits that a plan undoes too.
    """

    identity: str
    is_followed: bool
    at_ms: int
    other_identities: Sequence[str]
    own_stamps: Sequence[str]
    replayed: Mapping[str, Any]
    siblings: Sequence[str]
    lost_edits: Sequence[int]


class Mark(MarkFields, MarkOwner):
    """What a table or folder held at a restore point, as JSON. Only that of a function's table has a `location`."""

    log: str
    url: str
    location: NotRequired[str]


class FunctionMark(MarkOwner):
    """What the Delta tables of a function held. Their marks lack the fields of the owner."""

    tables: Sequence[Mark]


SinkMark = Mark | FunctionMark


def is_of_function(mark: SinkMark) -> TypeIs[FunctionMark]:
    """Whether the mark of a query's sink has those of a function's tables."""
    return TABLES in mark


def owner_of(mark: FunctionMark) -> MarkOwner:
    """The fields that each of the function's tables needs for a check or a restore."""
    return cast("MarkOwner", {name: value for name, value in mark.items() if name != TABLES})


@dataclass(frozen=True)
class TableSpec:
    """A table as a script gives it: by its name in the catalog, or else by `options`. Those may hold secrets."""

    format: str
    options: Mapping[str, str] = field(repr=False)
    table: str | None = None
    partition_by: tuple[str, ...] = ()

    def option(self, name: str) -> str:
        """The value of the option with this lower-case name; empty if it is not set."""
        return next((value for key, value in self.options.items() if key.lower() == name), "")


class ArrowCommits(Protocol):
    """Commits files that were written from Arrow, in place of Spark's sink."""

    # Whether a batch without rows needs a file too, unless the sink is partitioned.
    needs_empty_file: bool

    def begin(self, delivery: Delivery) -> CommitFiles | None:
        """Begin the batch's commit. None if the table holds the batch already. Raises `NeedsSparkWriter`."""
        ...


class LostEdit(NamedTuple):
    """Someone's DELETE or UPDATE of a table, which a restore undoes too."""

    version: int
    operation: str

    def __str__(self) -> str:
        return f"{self.operation} in version {self.version}"


@dataclass(frozen=True)
class Checked:
    """What a restore would do. `text` says it in words.

    redefines: the table gets another definition. With `changes_columns`, it gets other columns or types.
    differences: why the replay may leave it with other rows than the first pass.
    is_shared: the rows that others have appended since the mark stay.
    """

    text: str
    redefines: bool = False
    changes_columns: bool = False
    differences: tuple[str, ...] = ()
    is_shared: bool = False
    lost_edits: tuple[LostEdit, ...] = ()


class Restorable(Protocol):
    """A sink's folder or table. `owner` is "pipeline/query", and `checkpoint` is that of a query on Spark."""

    def mark(self, identity: str, batch: int | None) -> MarkFields:
        """The format's own fields of a mark. It leaves out the batches that a query on Spark wrote after `batch`."""
        ...

    def collect(self, retention_s: float) -> None:
        """Delete what was removed longer ago than this."""
        ...

    def check(self, mark: Mark, owner: str, checkpoint: str | None) -> Checked:
        """Say what `restore` would do, or raise `InvalidInput`. It changes nothing, and the query may be running."""
        ...

    def warnings(self) -> list[str]:
        """What a rewind's plan says of the limits and side effects of `restore`."""
        ...

    def written_folders(self) -> list[Folder]:
        """Those in which `restore` creates files."""
        ...

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        """Whether its rows or its definition may differ from those at the mark, so that `restore` has work."""
        ...

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        """Remove what the stopped query wrote after the mark, and say how to read it. It can be repeated."""
        ...


class Table:
    """A table, folder or other sink in a script's session. It need not exist yet, and opening it changes nothing.

    The defaults are those of a connector of which nothing is known: it records no batches, and rejects every repair.
    """

    def __init__(self, session: SparkSession, spec: TableSpec) -> None:
        self.session = session
        self.spec = spec

    @cached_property
    def path(self) -> str:
        """Its folder, according to the catalog or else to the options; empty if neither has one."""
        # Imported late, because it loads Spark.
        from pipelines.tables.catalog import describe_table

        about = {} if self.spec.table is None else describe_table(self.session, self.spec.table)
        return about.get("Location") or self.spec.option("path")

    def may_hold_rows(self) -> bool:
        """False only if it is known to be empty or gone."""
        return True

    def summary(self, before: TableSummary | None) -> TableSummary | None:
        """What its metadata says now; None if it has no log or no commit. The summary `before` may save work."""
        return None

    # As the sink of a streaming query. `owner` is "pipeline/query".

    def before_stream(self) -> None:
        """Call before a streaming query of this process writes it."""

    def tidy(self, retention_s: float) -> None:
        """Finish what a killed repair has left, and delete what was removed longer ago than this. No query may be writing."""

    def leaves_main_branch(self) -> bool:
        """Whether writes go where `last_batch` does not look."""
        return False

    def last_batch(self, query_id: str) -> int:
        """The highest batch id that it would skip for the streaming query with this id; -1 if there is none."""
        return -1

    def require_known_outcome(self, checkpoint: CheckpointFiles) -> None:
        """Raise `InvalidInput` if it no longer shows whether it holds the checkpoint's unfinished batch."""

    def claim(self, owner: str, delivery: Delivery) -> int:
        """Reserve and return the id under which it takes a batch of the engine. A replay gets the same."""
        return delivery.batch_id

    def must_skip(self, delivery: Delivery) -> bool:
        """Whether it holds the batch, and Spark's sink must not get it again. Raises if it holds a later one."""
        return False

    def after_batch(self, identity: str, reader: SparkSession) -> None:
        """Call once Spark's sink has taken a batch of the engine. The session `reader` then sees its rows."""

    def skip_batches(self, through: int) -> None:
        """Make it accept the batch after this one, although it will not get those up to it."""

    def why_spark_writes(self, schema: StructType, writer: Writer) -> str:
        """Why the table, as it is now, needs Spark's writer in place of `arrow_commits`; empty if it does not."""
        return ""

    def arrow_commits(self, schema: StructType, writer: Writer, owner: str | None) -> ArrowCommits:
        """For a format that `has_arrow_writer`. Without an `owner`, the batch ids are those of Spark's checkpoint.

        Like Spark's own sink, this may create the folder.
        """
        raise NotImplementedError

    # As the target of a `foreachBatch` function.

    def append_target(self, write: Write, call: Call) -> FrameTarget | None:
        """What makes this append exactly once; None if nothing can."""
        return None

    def has_own_transaction(self, write: Write) -> bool:
        """Whether the script itself gives the write an id by which a repeat is skipped."""
        return False

    def append_with_own_transaction(self, write: Write, call: Call) -> bool:
        """Make such a write, and return whether it was skipped. Raises `SinkFailed` if new rows would be."""
        raise NotImplementedError

    # Repairs.

    def why_not_replaceable(self, *, by_function: bool) -> str:
        """Why a backfill cannot replace the rows that a sink, or else a function, has appended; empty if it can."""
        if by_function:
            return "rows from foreachBatch can be replaced only in Delta, PostgreSQL, MariaDB and MySQL"
        return "rows can be replaced only in Delta, in Parquet, ORC and JSON files, and through JDBC"

    def replaceable(
        self, owner: Owner, *, keeps_ids: bool = False, retention_s: float = 0, appenders: Appenders = tuple
    ) -> Replaceable:
        """For a backfill of the query that appends to it. Raises `InvalidInput` if that is not possible.

        keeps_ids: its batch ids are those of Spark's checkpoint.
        retention_s: how long replaced rows are kept, so that a rewind can undo the backfill.
        appenders: lists the deployed queries that write tables of databases.
        """
        raise InvalidInput(self.why_not_replaceable(by_function=False))

    def as_destination(self, owner: Owner, *, dry_run: bool) -> Replaceable:
        """For a backfill with `--into`. Raises `InvalidInput` if that is not possible."""
        raise InvalidInput("a backfill cannot write to a destination of this format", format=self.spec.format)

    def why_not_restorable(self) -> str:
        """Why every rewind is rejected although the format `can_restore`; empty if it is not."""
        return ""

    def why_not_rewritten(self, schema: StructType, writer: Writer, since_ms: int) -> str:
        """Why a complete result does not fit the definition that a query has given it since this time; or empty."""
        return ""

    def restorable(self) -> Restorable:
        """For a rewind. Raises `InvalidInput` unless the format `can_restore`."""
        raise not_restorable(self.spec.table or self.path, "a rewind removes rows only from Delta and from file sinks")

    def _existing_path(self) -> str:
        if not self.path:
            raise InvalidInput("the query's table does not exist", hint="wait for its first batch")
        return self.path


def not_restorable(url: str, reason: str, hint: str = LATER_POINT, /, **fields: object) -> InvalidInput:
    """The error that rejects a restore of the sink at `url`."""
    return InvalidInput(
        "the sink cannot be restored to this point",
        sink=without_secrets(url),
        reason=reason,
        **fields,
        hint=hint,
    )
