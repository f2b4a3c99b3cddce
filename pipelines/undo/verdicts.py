"""Judges whether the replay of a script's query gives the rows of its first pass, by the code that will replay."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from pipelines.config.masking import without_secrets
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.listings import Listing, why_not_unchanged
from pipelines.plan.replay import ReplayVerdict
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.static_tables import StaticTable, has_opaque_side, list_again, static_tables
from pipelines.scripts.compiler.lineage import location_of, replay_verdict
from pipelines.scripts.compiler.static_listings import file_digests, function_plans
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import started_queries
from pipelines.tables.declared import DeclaredTable
from pipelines.tables.sources import has_changed_rows
from pipelines.undo.differences import against_every_rewind
from pipelines.undo.found import FoundQuery

_UNJUDGED = "its script starts it after waiting for another query, and no driver of this release has yet seen its plan"
_UNCHECKED = "it joins {}, which cannot be checked because the script starts it after waiting for another query"
_OPAQUE_LOOKUP = "its function uses a database, or another source that does not show whether its rows have changed"


def judged_again(found: FoundQuery) -> ReplayVerdict | None:
    """The verdict on the query as its script builds it now; None if the script starts it only after its first wait."""
    if found.frame is None or found.planned is None:
        return None
    return replay_verdict(found.frame, found.planned.writer, without_secrets, found.record.lookups)


def judged(
    record: QueryRecord, again: ReplayVerdict | None, changes: Callable[[], list[str]]
) -> tuple[ReplayVerdict, list[str]]:
    """The verdict on a query, and each reason against a replay. `again` is from `judged_again`, and `changes` gives `changed_sides`."""
    if again is not None:
        verdict, reasons = again.after(record.verdict), changes()
    elif record.verdict is not None:
        verdict = record.verdict
        reasons = [_UNCHECKED.format(each.location) for each in verdict.joins if each.location]
    else:
        return ReplayVerdict(), [_UNJUDGED]
    return verdict, [*against_every_rewind(verdict), *reasons]


def with_verdicts(row: PipelineDefinition, judge: Callable[[str], ReplayVerdict | None]) -> PipelineDefinition:
    """The pipeline with each query's verdict as `judge` gives it now. An earlier release has stored none."""
    if row.script is None:
        return row
    verdicts = {name: found for name in started_queries(row) if (found := judge(name)) is not None}
    queries = [
        {**each, "replay": verdicts[each["name"]].to_json()} if each["name"] in verdicts else each
        for each in row.script["queries"]
    ]
    return replace(row, script={**row.script, "queries": queries})


def changed_sides(found: FoundQuery, listings: Sequence[Listing], since_ms: int) -> list[str]:
    """A reason for each static side that may have changed since this time. `listings` are those that its drivers have recorded."""
    changed = changed_joins(found, since_ms)
    reasons = [f"the Delta table {each}, which it joins, has had rows changed since the point" for each in changed]
    return reasons + changed_files(found, listings, since_ms)


def changed_joins(found: FoundQuery, since_ms: int) -> list[str]:
    """The Delta tables that the query joins, and whose rows may have changed since this time."""
    assert found.frame is not None
    with jvm.active(found.session):
        used = (table for plan in _function_plans(found) for table in static_tables(plan))
        joined = (*static_tables(jvm.analyzed(found.frame)), *(each for each in used if not _is_written(found, each)))
        tables = (each for each in joined if each.versions is not None)
        changed = [each.paths[0] for each in tables if has_changed_rows(found.session, each.versions, since_ms)]
        lookups = (
            DeclaredTable(found.session, location) for location, has_versions in found.record.lookups if has_versions
        )
        changed += [each.given for each in lookups if each.has_changed_rows(since_ms)]
        return list(dict.fromkeys(map(without_secrets, changed)))


def changed_files(found: FoundQuery, listings: Sequence[Listing], since_ms: int) -> list[str]:
    """A reason for each static side whose files may not be those that the query has joined since this time."""
    assert found.frame is not None
    assert found.planned is not None
    # One run of the script serves the checks before and after the stop.
    with jvm.active(found.session):
        used = _function_plans(found)
        for plan in (jvm.analyzed(found.frame), *used):
            list_again(plan)
        reasons = [_OPAQUE_LOOKUP] if any(map(has_opaque_side, used)) else []
    digests = file_digests(found.record, found.frame, found.settings, found.planned.writer.function)
    return [*reasons, *filter(None, (why_not_unchanged(listings, *each, since_ms) for each in digests.items()))]


def _function_plans(found: FoundQuery) -> list[jvm.Plan]:
    return [] if found.planned is None else function_plans(found.record, found.planned.writer.function)


def _is_written(found: FoundQuery, table: StaticTable) -> bool:
    """Whether it is one of the function's own tables, which goes back with the rewind."""
    locations = (location_of(found.session, "parquet", path, None) for path in table.paths)
    return any(each in found.record.declared_tables for each in locations)
