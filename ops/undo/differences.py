"""Finds the queries whose rows a rewind could lose or change, because the replay cannot repeat the first pass."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ops.actions.script_process import ScriptProcess
from ops.undo.plan import Difference
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.backfills import NONE
from pipelines.plan.replay import ReplayVerdict
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import deployed_queries, table_joiners

_UNJUDGED = "its script starts it after the first wait, and no driver of this release has yet seen its plan"
_UNCHECKED = "it joins the Delta table {}, which cannot be checked because the script starts it after its first wait"
_UNKNOWN_JOINS = "it may join {}, which this rewind cuts back; its next start records what it joins"


def judged(script: ScriptProcess, record: QueryRecord, since_ms: int) -> tuple[ReplayVerdict, list[str]]:
    """The verdict on a script's query by the code that will replay, and each reason against a replay since this time."""
    # Imported late, because it loads Spark.
    from pipelines.admin.replay_checks import changed_joins, judged_again

    if (verdict := script.call(record.name, judged_again)) is not None:
        changed = script.call(record.name, changed_joins, since_ms) if verdict.joins else []
        reasons = [f"the Delta table {each}, which it joins, has had rows changed since the point" for each in changed]
    elif (verdict := record.verdict) is not None:
        reasons = [_UNCHECKED.format(each.location) for each in verdict.joins if each.is_delta]
    else:
        return ReplayVerdict(), [_UNJUDGED]
    return verdict, [*(cause.text for cause in verdict.against_rewinds), *reasons]


def join_notes(verdict: ReplayVerdict) -> list[str]:
    """What the plan says of the static sides whose history is not known."""
    names = dict.fromkeys(each.location or "a table" for each in verdict.joins if not each.is_delta)
    return [f"the replay joins today's rows of {', '.join(names)}"] if names else []


def of_joiners(rows: Sequence[PipelineDefinition], location: str) -> Iterator[Difference]:
    """A difference for each deployed query that joins the table at `location`, which lacks rows during the replay."""
    for each in table_joiners(rows, location):
        yield Difference(each.name, f"it joins {location}, which lacks rows until the replay has written them again")
    for row in rows:
        for each in deployed_queries([row]):
            if each.record.verdict is None and _may_join(row, each.record):
                yield Difference(each.name, _UNKNOWN_JOINS.format(location))


def _may_join(row: PipelineDefinition, record: QueryRecord) -> bool:
    """Whether a query of an earlier release joins some table, or could run and do so without that being known."""
    is_analysed = record.backfill.get("method", NONE) != NONE
    could_run = row.is_wanted or row.start_schedule is not None
    return bool(record.backfill.get("needs_current_tables")) or (could_run and not is_analysed)
