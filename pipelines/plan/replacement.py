"""Decides, query by query, whether new code can continue with the offsets and stores of the deployed code."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from pipelines.plan.query import Query
from pipelines.plan.sink import sink_plan
from pipelines.plan.stage import Stage

UNCHANGED, CHANGED, ADDED, REMOVED, INCOMPATIBLE = "unchanged", "changed", "added", "removed", "incompatible"
# What stored rows or the result topic's readers depend on, in the words of the statement.
_OF_SQL: dict[str, Callable[[Query], object]] = {
    "aggregates": lambda query: query.aggregates,
    "GROUP BY": lambda query: () if query.stateless else query.group_by,
    "window": lambda query: (query.window, query.keeps_window),
    "kind of source (stream or table)": lambda query: query.changelog,
    "source key": lambda query: query.changelog and (query.source.key_format, query.source.key_delimiter),
    "key format": lambda query: (query.key_format, query.key_delimiter, query.base64_keys),
    "value format": lambda query: (query.value_format, query.value_delimiter, query.wrapped),
}
_OF_STAGE: dict[str, Callable[[Stage], object]] = {
    "source topics": lambda stage: [source.topic for source in stage.inputs],
    "output topic": lambda stage: (stage.output.topic, stage.output.internal),
    "sink or its table": lambda stage: (plan := sink_plan(stage)) and plan.target,
    "number of partitions": lambda stage: stage.tasks,
    "keys or stateful operators": lambda stage: (
        stage.kind,
        stage.state_schema,
        stage.retention_ms,
        [store.name for store in stage.stores],
    ),
}


@dataclass(frozen=True)
class QueryChange:
    """What a replacement does to one query. `stages` are those to run; for a removed query, those that it had."""

    query: str
    change: str
    stages: tuple[Stage, ...]
    reason: str = ""

    @property
    def stores(self) -> dict[str, str]:
        """What becomes of each store: `kept`, `new` or `must be rebuilt`."""
        fate = {ADDED: "new", INCOMPATIBLE: "must be rebuilt"}.get(self.change, "kept")
        stateful = (stage for stage in self.stages if not stage.stateless)
        return {
            name: fate
            for stage in stateful
            for name in [f"{stage.name}.{store.name}" for store in stage.stores] or [stage.name]
        }

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        return {"query": self.query, "change": self.change, "stores": self.stores, "reason": self.reason}


def by_query(stages: Iterable[Stage]) -> dict[str, list[Stage]]:
    """The stages of each query, in their order."""
    found: dict[str, list[Stage]] = {}
    for stage in stages:
        found.setdefault(stage.query, []).append(stage)
    return found


def compare(deployed: Mapping[str, Sequence[Stage]], wanted: Mapping[str, Sequence[Stage]]) -> list[QueryChange]:
    """The change of every query: the wanted ones in their order, then those that go."""
    changes = [_change(name, deployed.get(name), stages) for name, stages in wanted.items()]
    return changes + [QueryChange(name, REMOVED, tuple(old)) for name, old in deployed.items() if name not in wanted]


def _change(name: str, old: Sequence[Stage] | None, new: Sequence[Stage]) -> QueryChange:
    if old is None:
        return QueryChange(name, ADDED, tuple(new))
    if [stage.name for stage in old] != [stage.name for stage in new]:
        shapes = [", ".join(stage.name for stage in stages) for stages in (old, new)]
        return QueryChange(name, INCOMPATIBLE, tuple(new), f"its stages change from {shapes[0]} to {shapes[1]}")
    pairs = list(zip(old, new, strict=True))
    if different := dict.fromkeys(part for before, after in pairs for part in _differences(before, after)):
        return QueryChange(name, INCOMPATIBLE, tuple(new), f"changed: {', '.join(different)}")
    stages = tuple(_continued(before, after) for before, after in pairs)
    is_same = [stage.fingerprint for stage in stages] == [stage.fingerprint for stage in old]
    return QueryChange(name, UNCHANGED if is_same else CHANGED, stages)


def _differences(old: Stage, new: Stage) -> list[str]:
    found = [part for part, of in _OF_STAGE.items() if of(old) != of(new)]
    before, after = old.definition, new.definition
    if isinstance(before, Query) and isinstance(after, Query):
        named = [part for part, of in _OF_SQL.items() if of(before) != of(after)]
        # A SQL query's state schema is made of those parts and its partitions, which say it better.
        if named or old.tasks != new.tasks:
            return [part for part in found if part != "keys or stateful operators"] + named
    return found


def _continued(old: Stage, new: Stage) -> Stage:
    """The new stage with what was fixed when the query first started: its offsets, and its sink's first batch id."""
    if isinstance(new.definition, Query) or isinstance(old.definition, Query):
        return new
    inputs = tuple(replace(after, start=before.start) for before, after in zip(old.inputs, new.inputs, strict=True))
    first = {name: value for name, value in old.definition.items() if name == "first_batch"}
    return replace(new, inputs=inputs, definition={**new.definition, **first})
