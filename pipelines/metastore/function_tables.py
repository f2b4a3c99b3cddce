"""Which tables the revisions of a `foreachBatch` function have declared, and what else it was seen to write.

A rewind may cross more revisions than the history keeps, so each replacement adds to a summary in the definition.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from pipelines.metastore.pipeline_body import EarlierTables, PipelineBody, revision_of
from pipelines.plan.refs import is_unknown_command
from pipelines.plan.targets import FURTHER, undeclared_among

# A function may write to a new folder in every batch.
_SEEN_KEPT = 100


class FunctionTargets(NamedTuple):
    """The locations of a function's declared tables, and the other places that it has written."""

    declared: list[str]
    undeclared: list[str]


def targets_since(body: PipelineBody, query: str, revision: int) -> FunctionTargets:
    """The targets of a script's query in this revision and all later ones."""
    tables = _summary(body, query)
    declared = [location for location, last in tables["declared"].items() if last >= revision]
    seen = [target for target, last in tables["seen"].items() if last >= revision]
    return FunctionTargets(declared, undeclared_among(seen, declared))


def other_functions_targets(body: PipelineBody, query: str, revision: int) -> list[str]:
    """Those of the script's other functions in this revision and all later ones, also of any that it no longer has."""
    names = {*body.get("earlier_tables", ()), *(each["name"] for each in body["script"]["queries"])} - {query}
    return [target for name in names for targets in targets_since(body, name, revision) for target in targets]


def unknown_commands_since(body: PipelineBody, query: str, revision: int) -> list[str]:
    """The commands, with targets that are not known, which its function has run in this revision and all later ones."""
    seen = _summary(body, query)["seen"]
    return [target for target, last in seen.items() if last >= revision and is_unknown_command(target)]


def with_late_targets(body: PipelineBody, reported: Mapping[str, Any]) -> PipelineBody | None:
    """The definition with the `seen_targets` from a driver of replaced code; None for any other report.

    That driver finishes its batch after the replacement is stored.
    """
    queries = reported["queries"]
    is_about_targets = queries and all(each.keys() == {"name", "seen_targets"} for each in queries)
    if not is_about_targets or "script" not in body or reported["code"] == body["script"]["code"]:
        return None
    tables = dict(body.get("earlier_tables", {}))
    for each in queries:
        before = tables.get(each["name"], EarlierTables(declared={}, seen={}))
        seen = before["seen"] | {target: revision_of(body) - 1 for target, _ in each["seen_targets"]}
        tables[each["name"]] = EarlierTables(declared=before["declared"], seen=_newest(seen))
    return {**body, "earlier_tables": tables}


def earlier_tables(old: PipelineBody) -> dict[str, EarlierTables]:
    """By query, what the definition that replaces `old` keeps."""
    names = [*old.get("earlier_tables", ()), *(each["name"] for each in old["script"]["queries"])]
    summaries = {name: _summary(old, name) for name in names}
    return {name: each for name, each in summaries.items() if each["declared"] or each["seen"]}


def _summary(body: PipelineBody, query: str) -> EarlierTables:
    before = body.get("earlier_tables", {}).get(query, EarlierTables(declared={}, seen={}))
    records = {each["name"]: each for each in body["script"]["queries"]}
    record, revision = records.get(query, {}), revision_of(body)
    seen = before["seen"] | {target: revision for target, _ in record.get("seen_targets", ())}
    declared = before["declared"] | dict.fromkeys(record.get("declared_tables", ()), revision)
    return EarlierTables(declared=declared, seen=_newest(seen))


def _newest(seen: Mapping[str, int]) -> dict[str, int]:
    """If some have to go, an entry stays that rules out every rewind which they would concern."""
    entries = sorted(seen.items(), key=lambda each: each[1])
    dropped, kept = entries[:-_SEEN_KEPT], dict(entries[-_SEEN_KEPT:])
    return {FURTHER: dropped[-1][1], **kept} if dropped else kept
