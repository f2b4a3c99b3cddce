"""The request, the plan and the result of a rewind, as plain data. The metastore stores the first two as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from ops.actions.backfill import utc_text
from ops.terminal.output import counted, timestamp
from pipelines.delivery.restore.plan import SinkPlan
from pipelines.metastore.registry import PipelineDefinition
from statestore.errors import InvalidInput
from statestore.snapshots.points import RestorePoint

_DIFFERENCES = (
    "The replay can differ from the first pass in batch boundaries, late rows, the current time and static tables."
)


@dataclass(frozen=True)
class Request:
    """Where to go back to: the time `at_ms`, or the deploy of `before_revision`. With neither, finish a rewind.

    reverts: also deploy the code from before that revision.
    allow_repeats: accept sinks that get rows twice.
    """

    at_ms: int | None = None
    before_revision: int | None = None
    reverts: bool = False
    allow_repeats: bool = False

    def __post_init__(self) -> None:
        if self.at_ms is not None and self.before_revision is not None:
            raise InvalidInput("a rewind takes a time or a revision, not both")
        if self.reverts and self.before_revision is None:
            raise InvalidInput("a rewind can revert the code only for a revision", hint="add --before-revision")

    @property
    def has_target(self) -> bool:
        """Whether it names a time or a revision."""
        return self.at_ms is not None or self.before_revision is not None

    @property
    def text(self) -> str:
        """The target in words."""
        return f"before revision {self.before_revision}" if self.at_ms is None else f"{timestamp(self.at_ms)} UTC"

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True)
class QueryPlan:
    """One query's part of a rewind. `backfills` are the time ranges, in ms, whose backfills it undoes."""

    point: RestorePoint
    sink: SinkPlan
    offsets_again: int
    backfills: tuple[tuple[int, int], ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def query(self) -> str:
        """The query's name."""
        return self.point.query

    def lines(self) -> list[str]:
        """The plan in sentences."""
        point = self.point
        place = (
            "its start; rows from before that stay"
            if point.batch < 0
            else f"batch {point.batch}, revision {point.revision}"
        )
        return [
            f"Query {self.query} goes back to {timestamp(point.at_ms)} UTC ({place}).",
            *([f"  It reads {counted(self.offsets_again, 'offset')} again."] if self.offsets_again else []),
            f"  Sink {self.sink.sink}: {self.sink.text}.",
            *(f"  Note: {note}." for note in (*self.sink.warnings, *self.notes)),
        ]

    def to_json(self) -> dict[str, Any]:
        return {
            "query": self.query,
            "point": self.point.to_json(),
            "sink": self.sink.to_json(),
            "offsets_again": self.offsets_again,
            "backfills": [{"from_ms": start, "to_ms": end} for start, end in self.backfills],
            "notes": list(self.notes),
        }

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> QueryPlan:
        return cls(
            RestorePoint.from_json(stored["point"]),
            SinkPlan.from_json(stored["sink"]),
            stored["offsets_again"],
            tuple((each["from_ms"], each["to_ms"]) for each in stored["backfills"]),
            tuple(stored["notes"]),
        )


@dataclass(frozen=True)
class RewindPlan:
    """A checked rewind. By its `id`, a repeat recognizes what it has already done to a sink.

    reverts_to: the revision whose code it deploys; None if it keeps the deployed code.
    notes: sentences about the code, and about queries that are left as they are.
    removed: for each query whose sink has been restored so far, how to read the rows that were taken out.
    """

    id: str
    pipeline: str
    request: Request
    queries: tuple[QueryPlan, ...]
    reverts_to: int | None = None
    notes: tuple[str, ...] = ()
    removed: Mapping[str, str] = field(default_factory=dict)

    @property
    def pending_removals(self) -> list[QueryPlan]:
        """The queries whose sinks have yet to be restored."""
        return [each for each in self.queries if each.sink.removes_rows and each.query not in self.removed]

    @property
    def repeats(self) -> list[str]:
        """The queries whose sinks would get rows twice."""
        return [each.query for each in self.queries if each.sink.needs_allow_repeats]

    def awaits_revert(self, row: PipelineDefinition) -> bool:
        """Whether the pipeline has yet to get the earlier code. That is the plan's first change."""
        return self.reverts_to not in (None, row.revisions[-1].reverts_to)

    def require_accepted(self) -> None:
        """Raise `InvalidInput` if rows would come twice, and the request does not allow that."""
        if self.repeats and not self.request.allow_repeats:
            raise InvalidInput(
                "the rows written after the restore point would come twice",
                queries=", ".join(self.repeats),
                hint="they stay in the sink, wrong ones too, and the replay adds its own; "
                "see the plan with --dry-run, and accept it with --allow-repeats",
            )

    def lines(self) -> list[str]:
        """The plan in sentences."""
        backfills = [
            f"  rollforward backfill {self.pipeline} --query {each.query} --from {utc_text(start)} --to {utc_text(end)}"
            for each in self.queries
            for start, end in each.backfills
        ]
        return [
            f"Rewind {self.pipeline} to {self.request.text}.",
            *self.notes,
            *(line for each in self.queries for line in each.lines()),
            _DIFFERENCES,
            *(["Once it has caught up, run these backfills again:", *backfills] if backfills else []),
        ]

    def to_json(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "pipeline": self.pipeline,
            "request": self.request.to_json(),
            "queries": [each.to_json() for each in self.queries],
            "repeats": self.repeats,
            "reverts_to": self.reverts_to,
            "removed": dict(self.removed),
            "notes": list(self.notes),
        }

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> RewindPlan:
        return cls(
            stored["id"],
            stored["pipeline"],
            Request(**stored["request"]),
            tuple(map(QueryPlan.from_json, stored["queries"])),
            stored["reverts_to"],
            tuple(stored["notes"]),
            stored["removed"],
        )


@dataclass(frozen=True)
class RewindResult:
    """A finished rewind. `pid` is the new driver's; None if the pipeline stays stopped."""

    plan: RewindPlan
    pid: int | None = None

    def lines(self) -> list[str]:
        """The outcome in sentences."""
        name = self.plan.pipeline
        state = f"Next: rollforward start {name}" if self.pid is None else f"It is running again (driver {self.pid})."
        removed = (f"Query {query}: {text}." for query, text in self.plan.removed.items())
        return [*removed, f"Rewound {name}. {state}"]

    def to_json(self) -> dict[str, Any]:
        return {**self.plan.to_json(), "pid": self.pid}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> RewindResult:
        return cls(RewindPlan.from_json(stored), stored["pid"])
