"""The three calls that a command makes to the session of a pipeline, with their arguments and results as plain data."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.key_shape import KeyShape
from pipelines.plan.replay import ReplayVerdict
from pipelines.tables.base import Mark
from pipelines.undo.points import SparkPosition
from pipelines.undo.query_plan import QueryPlan, ReaderPlan
from pipelines.undo.readers import Undone
from statestore.errors import RollforwardError
from statestore.snapshots.points import PointEntry, RestorePoint


class Session(Protocol):
    """Reaches the code of the definition `row`. Each call names one of its queries, and raises `RollforwardError`."""

    @property
    def row(self) -> PipelineDefinition: ...

    def describe(self, query: str, question: Question) -> Description:
        """What the order of a chain, or a comparison of two revisions, needs to know of it."""
        ...

    def check(self, query: str, check: Check) -> Findings:
        """What a rewind would do to it, or the reason against that. It changes no data, and the query may be running."""
        ...

    def restore[Result](self, query: str, step: Step[Result]) -> Result:
        """Take one step of a stored plan, while it is stopped. Each can be repeated."""
        ...


@dataclass(frozen=True)
class Question:
    """Asks for the aliases of these `tables`, for the query's `shape`, and for its keys if a declared `key` is given."""

    tables: Sequence[str] = ()
    shape: bool = False
    key: tuple[str, ...] | None = None


@dataclass(frozen=True)
class QueryShape:
    """A hash of a query's sources, plan and sink. It leaves out its Python functions, and later rows of a large list."""

    fingerprint: str
    calls_python: bool


@dataclass(frozen=True)
class Description:
    """`shape` and `keys` are None unless they were asked for, and the script starts the query before its first wait.

    aliases: for each table, the other locations under which deployed queries know it.
    """

    aliases: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    shape: QueryShape | None = None
    keys: KeyShape | None = None


class Scope(NamedTuple):
    """The `queries` that a rewind takes, and those that it takes as `readers`, each as `pipeline.query`.

    has_other_input: it changes the columns of a table from which the checked query streams.
    promised: the paths and names that the rewind's own `--writes` gives for the checked query.
    """

    queries: Collection[str] = ()
    readers: Collection[str] = ()
    has_other_input: bool = False
    promised: Sequence[str] = ()


@dataclass(frozen=True)
class NewRewind:
    """The check for a rewind that has no plan yet. `body` is the pipeline's deployed definition.

    allowed: if the request names the query, the points that are early enough, oldest first.
    undone: the tables from which the rewind removes rows upstream of it.
    has_readers: the rewind takes along queries that stream from its tables.
    """

    body: PipelineBody
    scope: Scope
    allowed: Sequence[PointEntry] | None = None
    undone: Sequence[Undone] = ()
    has_readers: bool = False


@dataclass(frozen=True)
class StoredRewind:
    """The check for a plan that an earlier attempt has stored. `awaits_removal`: its sink is not restored yet."""

    plan: QueryPlan
    awaits_removal: bool


@dataclass(frozen=True)
class Recovery:
    """The check for `recover --at`, which restores no sink. Its `point` has no mark."""

    body: PipelineBody
    point: RestorePoint


Check = NewRewind | StoredRewind | Recovery


@dataclass(frozen=True)
class Findings:
    """The query has no `plan` if it stays where it is. It has a `reader` plan if it streams from a rewound query.

    undone: the tables from which its plan removes rows, if they have readers.
    verdict: that on its code, if it is part of a chain.
    failure: its script fails on columns, which a rewind upstream may be about to restore.
    """

    plan: QueryPlan | None = None
    reader: ReaderPlan | None = None
    undone: Sequence[Undone] = ()
    verdict: ReplayVerdict | None = None
    failure: RollforwardError | None = None


class Step[Result]:
    """A change that needs the script's file systems and credentials."""


@dataclass(frozen=True)
class HoldReader(Step[None]):
    """Prepare the query's checkpoint for the replay of its sources."""

    has_gap: bool
    needs_whole_commits: bool


@dataclass(frozen=True)
class RestoreTable(Step[str]):
    """Remove the rows after the mark, unless other queries than these `readers` stream them. Says how to read those rows."""

    location: str
    mark: Mark
    rewind_id: str
    readers: Collection[str]


class Moved(NamedTuple):
    """A checkpoint's last batch id after a move, and the offsets that it had before; None if it was lost."""

    batch: int
    offsets: Sequence[str] | None


@dataclass(frozen=True)
class MoveCheckpoint(Step[Moved]):
    """Move Spark's checkpoint back to the `position` after `batch`, or rebuild it.

    query_ids: those of the query's checkpoints.
    known_batch: the highest id that any of them is known to have had.
    """

    batch: int
    position: SparkPosition
    query_ids: Collection[str]
    known_batch: int
