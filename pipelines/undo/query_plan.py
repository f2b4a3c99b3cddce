"""The parts of a rewind's plan that are about one query, as plain data."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from pipelines.metastore.standing_warnings import LOST_EDIT, OWED_BACKFILL, UNDONE_VERSIONS, StandingWarning
from pipelines.undo.sink_plan import SinkPlan
from statestore.snapshots.points import RestorePoint


class Difference(NamedTuple):
    """Why a rewind can make a query, named as `pipeline.query`, lose rows or get others.

    A confirmation covers the `reason`, so it must have no offset, count or version that moves while the query runs.
    """

    query: str
    reason: str


class OwedBackfill(NamedTuple):
    """A time range, in ms, that has to be backfilled again after a rewind, with these fields of `BackfillOptions`."""

    from_ms: int
    to_ms: int
    options: Mapping[str, Any]

    def warning(self, query: str) -> StandingWarning:
        """The warning that stands until it has run."""
        text = f"A backfill of {query} has to run again, once the query has caught up after its rewind."
        return StandingWarning(query, OWED_BACKFILL, text, *self)


@dataclass(frozen=True)
class QueryPlan:
    """One query's part of a rewind.

    backfills: the time ranges, in ms, whose backfills into its own sink it undoes.
    owed: those backfills with their options, and the ones to other destinations.
    differences: those of this query, and of the queries that join its sink.
    """

    point: RestorePoint
    sink: SinkPlan
    offsets_again: int
    backfills: tuple[tuple[int, int], ...] = ()
    notes: tuple[str, ...] = ()
    owed: tuple[OwedBackfill, ...] = ()
    differences: tuple[Difference, ...] = ()

    @property
    def query(self) -> str:
        """The query's name."""
        return self.point.query

    @property
    def edit_warnings(self) -> list[StandingWarning]:
        """Those that stand until someone has run the undone edits again."""
        again = "Run that again once the query has caught up."
        texts = (f"A rewind of {self.query} has undone {each}. {again}" for each in self.sink.lost_edits)
        return [StandingWarning(self.query, LOST_EDIT, text) for text in texts]

    @property
    def effects(self) -> list[object]:
        """What becomes of its sinks, and who can lose rows, without the points and counts that move while it runs."""
        sinks = [(each.sink, each.effect.value) for each in (self.sink, *self.sink.copies)]
        tables = sorted((each.location, each.mark is not None) for each in self.sink.tables)
        return [sinks, tables, sorted(self.differences), *self.sink.lost_edits]

    def to_json(self) -> dict[str, Any]:
        return {
            "query": self.query,
            "point": self.point.to_json(),
            "sink": self.sink.to_json(),
            "offsets_again": self.offsets_again,
            "backfills": [{"from_ms": start, "to_ms": end} for start, end in self.backfills],
            "notes": list(self.notes),
            "owed": [each._asdict() for each in self.owed],
            "differences": [each._asdict() for each in self.differences],
        }

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> QueryPlan:
        # Release 0.7.0 stored only the ranges.
        owed = stored.get("owed", [{**each, "options": {}} for each in stored["backfills"]])
        return cls(
            RestorePoint.from_json(stored["point"]),
            SinkPlan.from_json(stored["sink"]),
            stored["offsets_again"],
            tuple((each["from_ms"], each["to_ms"]) for each in stored["backfills"]),
            tuple(stored["notes"]),
            tuple(OwedBackfill(**each) for each in owed),
            tuple(Difference(**each) for each in stored.get("differences", ())),
        )


@dataclass(frozen=True)
class ReaderPlan:
    """A query that gets the replay through a Delta table, whether or not it goes back itself.

    tables: its sources from which rows are removed. It has to pass over those versions.
    has_run: it has a position in them.
    needs_whole_commits: it has a watermark, or a query downstream of it has one.
    """

    query: str
    tables: tuple[str, ...] = ()
    has_run: bool = True
    needs_whole_commits: bool = False
    differences: tuple[Difference, ...] = ()

    @property
    def warning(self) -> StandingWarning | None:
        """What stands until the query has passed the undone versions."""
        if not (self.tables and self.has_run):
            return None
        text = f"Query {self.query} has yet to pass the versions that a rewind has undone in {', '.join(self.tables)}."
        return StandingWarning(self.query, UNDONE_VERSIONS, f"{text} Do not VACUUM that table until the query has run.")

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "tables": list(self.tables), "differences": [each._asdict() for each in self.differences]}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> ReaderPlan:
        differences = tuple(Difference(**each) for each in stored["differences"])
        return cls(**{**stored, "tables": tuple(stored["tables"]), "differences": differences})
