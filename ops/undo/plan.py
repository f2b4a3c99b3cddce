"""The request, the plan and the result of a rewind, as plain data. The metastore stores the first two as JSON."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from ops.terminal.output import timestamp
from ops.undo.plan_text import (
    decision_lines,
    difference_line,
    note_lines,
    promise_options,
    query_lines,
    reader_lines,
    table_lines,
)
from pipelines.metastore.registry import PipelineDefinition
from pipelines.metastore.standing_warnings import StandingWarning
from pipelines.plan.stage import fingerprint_of
from pipelines.scripts.deployment.declared_tables import PROMISE, WRITES, parsed_tables
from pipelines.undo.query_plan import Difference, QueryPlan, ReaderPlan
from statestore.errors import InvalidInput

_DIFFERENCES = (
    "The replay can differ from the first pass in batch boundaries, late rows and columns of the current time."
)


@dataclass(frozen=True)
class Request:
    """Where to go back to: the time `at_ms`, or the deploy of `before_revision`. With neither, finish a rewind.

    reverts: also deploy the code from before that revision.
    allow_repeats: accept sinks that get rows twice.
    queries: rewind only these; none means all.
    allow_differences: accept that these queries, each as `[PIPELINE.]QUERY`, can lose rows or get others.
    downstream: take along the queries that stream from the restored tables.
    previewed_plan: the `fingerprint` of a plan that the user has confirmed. The rewind is rejected if its own differs.
    writes: the values of `--writes`, each as `[PIPELINE.]QUERY=TABLE[,TABLE]`. They hold for this rewind only.
    allow_lost_edits: also undo others' DELETEs and UPDATEs in the tables of these queries, each as `[PIPELINE.]QUERY`.
    """

    at_ms: int | None = None
    before_revision: int | None = None
    reverts: bool = False
    allow_repeats: bool = False
    queries: tuple[str, ...] = ()
    allow_differences: tuple[str, ...] = ()
    downstream: bool = False
    previewed_plan: str = ""
    writes: tuple[str, ...] = ()
    allow_lost_edits: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        # JSON has lists.
        for name in ("queries", "allow_differences", "writes", "allow_lost_edits"):
            object.__setattr__(self, name, tuple(getattr(self, name)))
        parsed_tables(WRITES, self.writes)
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

    def has_same_goal(self, other: Request) -> bool:
        """Whether both take the same queries to the same place, whatever they accept on the way."""
        own, others = ((each.at_ms, each.before_revision, each.reverts, set(each.queries)) for each in (self, other))
        return own == others

    def to_json(self) -> dict[str, Any]:
        # After the first four, empty fields are left out: an agent of 0.8.0 rejects `previewed_plan`.
        fields = [(name, value) for at, (name, value) in enumerate(asdict(self).items()) if value or at < 4]
        return {name: list(value) if isinstance(value, tuple) else value for name, value in fields}


@dataclass(frozen=True)
class RewindPlan:
    """A checked rewind. By its `id`, a repeat recognizes what it has already done to a sink.

    reverts_to: the revision whose code it deploys; None if it keeps the deployed code.
    notes: sentences about the code, and about queries that are left as they are.
    removed: for each query whose sink has been restored so far, how to read the rows that were taken out.
    revision: the pipeline's when this was planned. Release 0.7.0 did not store it.
    restored_tables: like `removed`, by query and location, for each table of a function.
    readers: its queries that get the replay through a Delta table.
    downstream: the plans of the other pipelines that have such queries, upstream first. They keep their code.
    remains: in a preview, what the scripts have written during its checks, and what could not be taken back.
    """

    id: str
    pipeline: str
    request: Request
    queries: tuple[QueryPlan, ...]
    reverts_to: int | None = None
    notes: tuple[str, ...] = ()
    removed: Mapping[str, str] = field(default_factory=dict)
    revision: int | None = None
    restored_tables: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    readers: tuple[ReaderPlan, ...] = ()
    downstream: tuple[RewindPlan, ...] = ()
    remains: tuple[str, ...] = ()

    @property
    def parts(self) -> tuple[RewindPlan, ...]:
        """This plan, and those downstream."""
        return self, *self.downstream

    def with_part(self, part: RewindPlan) -> RewindPlan:
        """The plan with this in place of the part for the same pipeline."""
        downstream = tuple(part if each.pipeline == part.pipeline else each for each in self.downstream)
        return replace(part if part.pipeline == self.pipeline else self, downstream=downstream)

    @property
    def pending_removals(self) -> list[QueryPlan]:
        """The queries whose sinks have yet to be restored."""
        return [each for each in self.queries if each.sink.removes_rows and each.query not in self.removed]

    @property
    def repeats(self) -> list[str]:
        """The queries whose sinks would get rows twice. Those downstream are named as `pipeline.query`."""
        own = [each.query for each in self.queries if each.sink.needs_allow_repeats]
        return [*own, *(f"{part.pipeline}.{name}" for part in self.downstream for name in part.repeats)]

    @property
    def _differences(self) -> list[Difference]:
        own = [each for query in self.queries for each in query.differences]
        own += [each for reader in self.readers for each in reader.differences]
        return list(dict.fromkeys([*own, *(each for part in self.downstream for each in part._differences)]))

    @property
    def unaccepted(self) -> list[Difference]:
        """The differences of the queries that the request does not name in `allow_differences`."""
        return [each for each in self._differences if each.query not in self.request.allow_differences]

    @property
    def differs(self) -> list[str]:
        """The queries that can lose rows or get others, each as `pipeline.query`."""
        return list(dict.fromkeys(each.query for each in self._differences))

    @property
    def missing_flags(self) -> str:
        """The `--allow-differences` options that the request lacks."""
        return " ".join(dict.fromkeys(f"--allow-differences {each.query}" for each in self.unaccepted))

    @property
    def _named_queries(self) -> list[tuple[str, QueryPlan]]:
        """The queries of all parts, each with the name that an option takes."""
        own = [(each.query, each) for each in self.queries]
        return [*own, *((f"{part.pipeline}.{each.query}", each) for part in self.downstream for each in part.queries)]

    @property
    def loses_edits(self) -> list[str]:
        """The queries in whose tables it undoes the edits of others. They are named as in `repeats`."""
        return [name for name, each in self._named_queries if each.sink.lost_edits]

    @property
    def unaccepted_edits(self) -> dict[str, tuple[str, ...]]:
        """By `pipeline.query`, the edits of others that it would undo, and that the request does not allow."""
        edits = {f"{part.pipeline}.{each.query}": each.sink.lost_edits for part in self.parts for each in part.queries}
        return {name: each for name, each in edits.items() if each and name not in self.request.allow_lost_edits}

    @property
    def edit_flags(self) -> str:
        """The `--allow-lost-edits` options that the request lacks."""
        return " ".join(f"--allow-lost-edits {name}" for name in self.unaccepted_edits)

    @property
    def promise_flags(self) -> str:
        """The options with which the rewind would restore the tables of functions whose rows now come twice."""
        found = ((name, each.sink.undeclared) for name, each in self._named_queries)
        options = (promise_options(name, each) for name, each in found if each is not None and not each.obstacle)
        return " ".join(dict.fromkeys(option for each in options for option in each))

    def needs(self, command: str) -> list[str]:
        """For a dry run of this command, a sentence about each kind of option that the request lacks."""
        repeats = f"--allow-repeats, for {', '.join(self.repeats)}" if self.repeats else ""
        if self.promise_flags:
            repeats += f"; or {self.promise_flags}"
        flags = ("" if self.request.allow_repeats else repeats, self.missing_flags, self.edit_flags)
        return [f"This {command} needs {each}." for each in flags if each]

    @property
    def warnings(self) -> list[StandingWarning]:
        """One for each backfill that the rewind leaves owing."""
        return [owed.warning(each.query) for each in self.queries for owed in each.owed]

    @property
    def fingerprint(self) -> str:
        """A hash of its target, its queries and their effects. It leaves out what moves while the pipelines run."""
        request = self.request
        return fingerprint_of([request.at_ms, request.before_revision, sorted(map(_effects, self.parts))])[:16]

    def require_previewed(self, fingerprint: str, *, has_revision: bool = False) -> None:
        """Raise `InvalidInput` if the user has confirmed a plan with another `fingerprint`. It is empty if there was none.

        has_revision: the user has confirmed a revision of this pipeline, which says nothing of those downstream.
        """
        if has_revision and not fingerprint and self.downstream:
            raise InvalidInput(
                "previewed_revision does not cover the pipelines downstream",
                pipelines=", ".join(each.pipeline for each in self.downstream),
                hint="pass the `fingerprint` of the dry run as previewed_plan",
            )
        if fingerprint not in ("", self.fingerprint):
            raise InvalidInput(
                "the rewind's queries or effects have changed since the preview",
                queries=", ".join(f"{part.pipeline}.{name}" for part in self.parts for name in part._query_names),
                hint="make a new preview, and confirm that",
            )

    @property
    def _query_names(self) -> list[str]:
        return list(dict.fromkeys(each.query for parts in (self.queries, self.readers) for each in parts))

    def awaits_revert(self, row: PipelineDefinition) -> bool:
        """Whether the pipeline has yet to get the earlier code. That is the plan's first change."""
        return self.reverts_to not in (None, row.revisions[-1].reverts_to)

    def require_accepted(self) -> None:
        """Raise `InvalidInput` if rows could be lost or would come twice, and the request does not allow that."""
        if self.unaccepted:
            spare = "leave such a query out by naming the others with --query, or " if len(self.queries) > 1 else ""
            raise InvalidInput(
                "the replay could lose rows, or give others than the first pass",
                reason="; ".join(f"{each.query}: {each.reason}" for each in self.unaccepted),
                hint=f"{spare}accept that with {self.missing_flags}",
            )
        if edits := self.unaccepted_edits:
            raise InvalidInput(
                "someone has changed rows since the point, and the rewind would undo that too",
                edits="; ".join(text for each in edits.values() for text in each),
                hint=f"choose a later time; or accept that with {self.edit_flags}, and run them again after the replay",
            )
        if self.repeats and not self.request.allow_repeats:
            raise self._repeats_error()

    def _repeats_error(self) -> InvalidInput:
        found = [(name, each.sink.undeclared) for name, each in self._named_queries if each.sink.undeclared]
        seen = "; ".join(f"{name} to {', '.join(each.targets)}" for name, each in found if each is not None)
        hint = "they stay in the sink, wrong ones too, and the replay adds its own; "
        hint += "see the plan with --dry-run, and accept it with --allow-repeats"
        if self.promise_flags:
            hint = f"to remove them, add {self.promise_flags}. {WRITES} promises {PROMISE}. Otherwise {hint}"
        message = "the rows written after the restore point would come twice"
        return InvalidInput(message, queries=", ".join(self.repeats), **({"writes": seen} if seen else {}), hint=hint)

    def lines(self) -> list[str]:
        """The plan in sentences: the tables, what needs a decision, the queries, and notes."""
        named, backfills = self._named_queries, [f"  {each.backfill_command(self.pipeline)}" for each in self.warnings]
        decisions = [line for name, each in named for line in decision_lines(name, each)]
        decisions += map(difference_line, self._differences)
        return [
            f"Rewind {self.pipeline} to {self.request.text}.",
            *(line for _, each in named for line in table_lines(each)),
            *(["To decide:", *decisions] if decisions else []),
            *self.notes,
            *self._query_lines(),
            *(
                line
                for part in self.downstream
                for line in (f"Downstream, {part.pipeline} keeps its code.", *part._query_lines())
            ),
            _DIFFERENCES,
            *note_lines(named),
            *(["Once it has caught up, run these backfills again:", *backfills] if backfills else []),
        ]

    def _query_lines(self) -> list[str]:
        lines = {each.query: query_lines(each) for each in self.queries}
        for each in self.readers:
            lines[each.query] = [*lines.get(each.query, ()), *reader_lines(each, goes_back=each.query in lines)]
        return [line for each in lines.values() for line in each]

    def to_json(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "pipeline": self.pipeline,
            "request": self.request.to_json(),
            "queries": [each.to_json() for each in self.queries],
            "repeats": self.repeats,
            "differs": self.differs,
            "loses_edits": self.loses_edits,
            "reverts_to": self.reverts_to,
            "removed": dict(self.removed),
            "notes": list(self.notes),
            "revision": self.revision,
            "fingerprint": self.fingerprint,
            "restored_tables": {query: dict(tables) for query, tables in self.restored_tables.items()},
            "readers": [each.to_json() for each in self.readers],
            "downstream": [each.to_json() for each in self.downstream],
            **({"remains": list(self.remains)} if self.remains else {}),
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
            stored.get("revision"),
            stored.get("restored_tables", {}),
            tuple(map(ReaderPlan.from_json, stored.get("readers", ()))),
            tuple(map(cls.from_json, stored.get("downstream", ()))),
            remains=tuple(stored.get("remains", ())),
        )


def _effects(part: RewindPlan) -> tuple[object, ...]:
    """What a confirmation covers of one pipeline."""
    queries = sorted((each.query, each.effects) for each in part.queries)
    readers = sorted((each.query, sorted(each.differences)) for each in part.readers)
    return part.pipeline, part.revision, part.reverts_to, queries, readers


@dataclass(frozen=True)
class RewindResult:
    """A finished rewind. `pid` is the new driver's; None if the pipeline stays stopped. `downstream_pids` has the others'."""

    plan: RewindPlan
    pid: int | None = None
    downstream_pids: Mapping[str, int | None] = field(default_factory=dict)

    def lines(self) -> list[str]:
        """The outcome in sentences."""
        lines: list[str] = []
        for part in self.plan.parts:
            name, pid = part.pipeline, self.downstream_pids.get(part.pipeline, self.pid)
            state = f"Next: rollforward start {name}" if pid is None else f"It is running again (driver {pid})."
            lines += (f"Query {query}: {text}." for query, text in part.removed.items())
            lines += (warning.text for each in part.queries for warning in each.edit_warnings)
            lines.append(f"Rewound {name}. {state}")
        return lines

    def to_json(self) -> dict[str, Any]:
        downstream = [
            {**each.to_json(), "pid": self.downstream_pids.get(each.pipeline)} for each in self.plan.downstream
        ]
        return {**self.plan.to_json(), "downstream": downstream, "pid": self.pid}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> RewindResult:
        pids = {each["pipeline"]: each["pid"] for each in stored.get("downstream", ())}
        return cls(RewindPlan.from_json(stored), stored["pid"], pids)
