"""What a rewind does to the rows that a query wrote after the restore point."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

from pipelines.backfill.scripts.declarations import by_query, upsert_keys
from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.plan.stage import Stage, is_of_duplicates
from pipelines.scripts.deployment.definition import QueryRecord, Script
from pipelines.tables.base import Mark
from pipelines.tables.formats import format_named

_RESENT = "results are sent again, and replace the earlier ones with their keys"
_REPEATED = "rows written after the point stay, and the replay writes them a second time"
_MERGE = "a MERGE that only inserts, or that updates only for a newer time, ignores the corrected rows"
_NEW_IDS = "the replay has new batch ids, so exactly-once appends, run_once and a MERGE that adds are all repeated"
_UNMARKED = f"the restore point has no record of this table, so its {_REPEATED}"


class Effect(StrEnum):
    """What becomes of the rows."""

    REMOVED = "removed"
    CORRECTED = "corrected"
    RESENT = "resent"
    REPEATED = "repeated"


@dataclass(frozen=True)
class TablePlan:
    """What becomes of a table that is declared for a function. Without a `mark`, its rows stay."""

    location: str
    text: str = _UNMARKED
    mark: Mark | None = field(default=None, hash=False)


@dataclass(frozen=True)
class Undeclared:
    """What a function without `--writes` was seen to write since the point.

    obstacle: why declaring that would not let the rewind restore it; empty if it would.
    flags: the other options that the rewind would then need.
    """

    targets: Sequence[str] = field(hash=False)
    obstacle: str = ""
    flags: Sequence[str] = field(default=(), hash=False)


@dataclass(frozen=True)
class SinkPlan:
    """A sink's part of a rewind's plan. `text` says the `effect` in words. Nothing here holds a secret.

    copies: the plans of the SQL sinks that copy this one, which is a result topic.
    tables: those of its function, if any are declared.
    differences: why the replay may leave it with other rows than the first pass. The query's plan stores them.
    has_unknown_writes: its function has run a command that may have written elsewhere.
    mark: replaces that of the point, if the restore changes the sink's definition or undoes edits.
    lost_edits: for each table, in words, the DELETEs and UPDATEs of others that the restore undoes too.
    changes_columns: the sink, or one of the `tables`, gets other columns or types. It is not stored.
    """

    effect: Effect
    sink: str
    text: str
    warnings: tuple[str, ...] = ()
    copies: tuple[SinkPlan, ...] = ()
    tables: tuple[TablePlan, ...] = ()
    differences: tuple[str, ...] = field(default=(), compare=False)
    has_unknown_writes: bool = False
    mark: Mark | None = field(default=None, hash=False)
    changes_columns: bool = field(default=False, compare=False)
    lost_edits: tuple[str, ...] = ()
    undeclared: Undeclared | None = field(default=None, compare=False)

    @property
    def removes_rows(self) -> bool:
        """Whether the sink is restored, which also undoes the query's later backfills."""
        return self.effect is Effect.REMOVED

    @property
    def needs_allow_repeats(self) -> bool:
        """Whether the user has to accept that rows stay, or come twice."""
        is_repeated = any(each.effect is Effect.REPEATED for each in (self, *self.copies))
        return is_repeated or self.has_unknown_writes or any(each.mark is None for each in self.tables)

    def to_json(self) -> dict[str, Any]:
        own = {"effect": self.effect.value, "sink": self.sink, "text": self.text, "warnings": list(self.warnings)}
        parts = {
            "copies": [each.to_json() for each in self.copies],
            "tables": list(map(asdict, self.tables)),
            "has_unknown_writes": self.has_unknown_writes,
            "mark": self.mark,
            "lost_edits": list(self.lost_edits),
            "undeclared": self.undeclared and asdict(self.undeclared),
        }
        return own | {name: each for name, each in parts.items() if each}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> SinkPlan:
        copies = tuple(map(cls.from_json, fields.get("copies", ())))
        tables = tuple(TablePlan(**each) for each in fields.get("tables", ()))
        own = Effect(fields["effect"]), fields["sink"], fields["text"], tuple(fields["warnings"])
        return cls(
            *(*own, copies, tables),
            has_unknown_writes=fields.get("has_unknown_writes", False),
            mark=fields.get("mark"),
            lost_edits=tuple(fields.get("lost_edits", ())),
            undeclared=Undeclared(**fields["undeclared"]) if "undeclared" in fields else None,
        )


def sql_sink_plan(topic: str, *, is_table: bool) -> SinkPlan:
    """The plan for the result topic of a SQL query."""
    if is_table:
        return SinkPlan(Effect.CORRECTED, f"kafka {topic}", "the table's rows are corrected")
    return SinkPlan(Effect.REPEATED, f"kafka {topic}", _REPEATED)


def plain_sink_plan(
    script: Script, record: QueryRecord, stages: Sequence[Stage], *, is_safe: bool, targets: Sequence[str] = ()
) -> SinkPlan:
    """The plan if no rows are removed. `is_safe` says that nothing speaks against a function's `--idempotent`."""
    return _unrestored_plan(
        record.used.sink,
        record.output_mode,
        # A deduplication is the only state of update mode that never updates a row.
        updates_rows=any(not is_of_duplicates(store.name) for stage in stages for store in stage.stores),
        is_idempotent=is_safe and is_declared_idempotent(script, record.name),
        targets=targets,
    )


def keeps_keys(record: QueryRecord, sink: SinkPlan) -> bool:
    """Whether the sink keeps a key that the replay does not write. A table in complete mode does not."""
    ref = record.used.sink
    return sink.effect is Effect.RESENT and (ref.is_batch_function or format_named(ref.format).keeps_last_value)


def is_declared_idempotent(script: Script, query: str) -> bool:
    """Whether `--idempotent` names the query."""
    return query in by_query(upsert_keys(script.idempotent), script.queries)


def _unrestored_plan(
    ref: SinkRef, output_mode: str, *, updates_rows: bool, is_idempotent: bool, targets: Sequence[str]
) -> SinkPlan:
    """The plan for a script's sink from which nothing is removed.

    updates_rows: the query's later rows can supersede earlier ones. Without that, update mode only appends.
    is_idempotent: its function is declared so. `targets` are where that was seen to write.
    """
    sink, kind = ref.text, format_named(ref.format)
    if ref.is_batch_function:
        known = (f"the foreachBatch function is known to write to {', '.join(targets)}",) if targets else ()
        if is_idempotent:
            return SinkPlan(Effect.RESENT, sink, _RESENT, (*known, _MERGE))
        return SinkPlan(Effect.REPEATED, sink, _REPEATED, (*known, _NEW_IDS, _MERGE))
    if kind.keeps_last_value and output_mode != "append" and updates_rows:
        return SinkPlan(Effect.RESENT, sink, _RESENT)
    if output_mode == "complete" and (ref.kind is SinkKind.TABLE or kind.is_table):
        return SinkPlan(Effect.RESENT, sink, "the replay's first batch replaces all rows of the table")
    return SinkPlan(Effect.REPEATED, sink, _REPEATED)
