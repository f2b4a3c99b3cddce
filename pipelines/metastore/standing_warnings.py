"""Warnings about wrong or missing rows, which outlast their cause. A pipeline is not healthy while it has one.

A warning with a time range ends when backfills have covered that range. Any warning ends when someone dismisses it.
"""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Protocol

from sqlalchemy import JSON, BigInteger, Double, Engine, Integer, String, Text, delete, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from pipelines.metastore.database import Base, reading, writing
from statestore.errors import InvalidInput

OWED_BACKFILL, UNSAFE_WRITE, LOST_CHECKPOINT = "owed-backfill", "unsafe-write", "lost-checkpoint"
# A function has broken the promise of `--writes`, or another writer has.
UNDECLARED_WRITE, OTHER_WRITER, OTHER_EDIT = "undeclared-write", "other-writer", "other-edit"
# These limit a later rewind, and are about no wrong row.
UNDO_LIMITS = (UNDECLARED_WRITE, OTHER_WRITER, OTHER_EDIT)
# A rewind has undone someone's DELETE or UPDATE, which has to run again.
LOST_EDIT = "lost-edit"
# A query has yet to pass the versions that a rewind has undone in its source.
UNDONE_VERSIONS = "undone-versions"
# A driver's report has replaced an unauthenticated definition. This one is about no query, and no rows.
DISCARDED_DEFINITION = "discarded-definition"
# Another service has a pipeline of the same name.
SHARED_NAME = "shared-name"
# The options of a backfill that decide which rows its range means.
_TARGET_OPTIONS = ("destination", "time_column")


class Deployment(Protocol):
    """A pipeline's definition. One that is dropped and deployed again has another `deployed_at`."""

    @property
    def name(self) -> str: ...

    @property
    def deployed_at(self) -> float: ...


@dataclass(frozen=True)
class StandingWarning:
    """What is wrong with the rows of a query, in whole sentences.

    from_ms, to_ms: the range whose backfill repairs it; None if no backfill does. `text` must not name the range, which
        shrinks as parts of it are repaired.
    options: the fields of `BackfillOptions` that this backfill needs.
    id: the number by which a stored warning is dismissed.
    """

    query: str
    kind: str
    text: str
    from_ms: int | None = None
    to_ms: int | None = None
    options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    id: int = field(default=0, compare=False)

    def backfill_command(self, pipeline: str) -> str:
        """The command that repairs it; empty if it has no range."""
        if self.from_ms is None or self.to_ms is None:
            return ""
        return backfill_command(pipeline, self.query, self.from_ms, self.to_ms, self.options)

    def describe(self, pipeline: str) -> str:
        """The text, with the commands that end the warning."""
        dismiss = f"`rollforward dismiss {pipeline} {self.id}`"
        if command := self.backfill_command(pipeline):
            return f"{self.text} Run `{command}`, or accept the rows with {dismiss}."
        return f"{self.text} End this warning with {dismiss}."

    def to_json(self, pipeline: str) -> dict[str, Any]:
        fields = {name: getattr(self, name) for name in ("id", "query", "kind", "from_ms", "to_ms")}
        return {**fields, "text": self.describe(pipeline)}


class WarningRow(Base):
    """A stored `StandingWarning`. Ids are never used again, so an outdated command cannot dismiss a new warning."""

    __tablename__ = "warnings"
    __table_args__ = ({"sqlite_autoincrement": True},)
    id: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=True)
    pipeline: Mapped[str] = mapped_column(String(100), index=True)
    deployed_at: Mapped[float] = mapped_column(Double)
    query: Mapped[str] = mapped_column(String(100))
    kind: Mapped[str] = mapped_column(String(40))
    text: Mapped[str] = mapped_column(Text)
    from_ms: Mapped[int | None] = mapped_column(BigInteger)
    to_ms: Mapped[int | None] = mapped_column(BigInteger)
    options: Mapped[dict[str, Any]] = mapped_column(JSON)

    @property
    def warning(self) -> StandingWarning:
        """The row as plain data."""
        return StandingWarning(self.query, self.kind, self.text, self.from_ms, self.to_ms, self.options, self.id)


class StandingWarnings:
    """Reads and changes the stored warnings, in short transactions."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def add(self, pipeline: Deployment, warning: StandingWarning) -> None:
        """Store a warning, unless it already stands. Ranges of the same cause that overlap or touch become one."""
        start, end = warning.from_ms, warning.to_ms
        with writing(self._engine) as connection, Session(connection) as session:
            of_dropped = WarningRow.pipeline == pipeline.name, WarningRow.deployed_at != pipeline.deployed_at
            session.execute(delete(WarningRow).where(*of_dropped))
            cause = {"pipeline": pipeline.name, "query": warning.query, "kind": warning.kind, "text": warning.text}
            for row in session.scalars(select(WarningRow).filter_by(**cause)).all():
                if not _has_same_target(row.options, warning.options):
                    continue
                if start is None or end is None or row.from_ms is None or row.to_ms is None:
                    if row.from_ms == start:
                        return
                elif row.from_ms <= start and end <= row.to_ms:
                    return
                elif row.from_ms <= end and start <= row.to_ms:
                    start, end = min(start, row.from_ms), max(end, row.to_ms)
                    session.delete(row)
            fields = {"deployed_at": pipeline.deployed_at, "from_ms": start, "to_ms": end}
            session.add(WarningRow(**cause, **fields, options=dict(warning.options)))
            session.flush()

    def of(self, pipeline: Deployment) -> list[StandingWarning]:
        """The pipeline's warnings, oldest first."""
        return self.by_pipeline([pipeline])[pipeline.name]

    def by_pipeline(self, pipelines: Sequence[Deployment]) -> dict[str, list[StandingWarning]]:
        """The warnings of each of these pipelines, oldest first."""
        deployed_at = {each.name: each.deployed_at for each in pipelines}
        found: dict[str, list[StandingWarning]] = {name: [] for name in deployed_at}
        with reading(self._engine) as session:
            for row in session.scalars(select(WarningRow).order_by(WarningRow.id)):
                if deployed_at.get(row.pipeline) == row.deployed_at:
                    found[row.pipeline].append(row.warning)
        return found

    def dismiss(self, pipeline: Deployment, ids: Collection[int] = ()) -> list[StandingWarning]:
        """End the warnings with these ids, or else all, and return them. Raises `InvalidInput` for an unknown id."""
        standing = {each.id: each for each in self.of(pipeline)}
        if unknown := sorted(set(ids) - standing.keys()):
            hint = f"`rollforward status {pipeline.name}` lists its warnings"
            raise InvalidInput("the pipeline has no such warning", pipeline=pipeline.name, id=unknown[0], hint=hint)
        chosen = [each for each in standing.values() if not ids or each.id in ids]
        with writing(self._engine) as connection:
            connection.execute(delete(WarningRow).where(WarningRow.id.in_([each.id for each in chosen])))
        return chosen

    def end(self, pipeline: str, query: str, kind: str) -> None:
        """End a query's warnings of this kind, whose cause is gone."""
        with writing(self._engine) as connection:
            connection.execute(delete(WarningRow).filter_by(pipeline=pipeline, query=query, kind=kind))

    def backfilled(self, pipeline: str, query: str, from_ms: int, to_ms: int, options: Mapping[str, Any]) -> None:
        """Take a range that a backfill with these options has corrected out of the query's warnings."""
        overlapping = select(WarningRow).filter_by(pipeline=pipeline, query=query)
        overlapping = overlapping.where(WarningRow.from_ms < to_ms, WarningRow.to_ms > from_ms)
        with writing(self._engine) as connection, Session(connection) as session:
            for row in session.scalars(overlapping).all():
                if _has_same_target(row.options, options):
                    _cut_out(session, row, from_ms, to_ms)
            session.flush()


def backfill_command(pipeline: str, query: str, from_ms: int, to_ms: int, options: Mapping[str, Any]) -> str:
    """The command line of a backfill with these fields of `BackfillOptions`."""
    start, end = (datetime.fromtimestamp(each / 1000, UTC).strftime("%Y-%m-%dT%H:%M") for each in (from_ms, to_ms))
    words = ["rollforward", "backfill", pipeline, "--query", query, "--from", start, "--to", end]
    return shlex.join([*words, *_flags(options)])


def _flags(options: Mapping[str, Any]) -> Iterator[str]:
    for name, flag in (("destination", "--into"), ("time_column", "--time-column")):
        if options.get(name):
            yield from (flag, options[name])
    if options.get("current_tables"):
        yield "--current-tables"
    for query in options.get("allow_differences", ()):
        yield from ("--allow-differences", query)


def _has_same_target(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return all(one.get(name, "") == other.get(name, "") for name in _TARGET_OPTIONS)


def _cut_out(session: Session, row: WarningRow, from_ms: int, to_ms: int) -> None:
    assert row.from_ms is not None and row.to_ms is not None
    rest = [(start, end) for start, end in ((row.from_ms, from_ms), (to_ms, row.to_ms)) if start < end]
    if not rest:
        session.delete(row)
        return
    row.from_ms, row.to_ms = rest[0]
    same = {name: getattr(row, name) for name in ("pipeline", "deployed_at", "query", "kind", "text", "options")}
    session.add_all(WarningRow(**same, from_ms=start, to_ms=end) for start, end in rest[1:])
