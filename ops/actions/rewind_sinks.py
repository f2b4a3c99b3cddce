"""Decides what a rewind does to the sink of a script's query, and does it."""

from __future__ import annotations

from dataclasses import replace

from ops.actions.rewind_readers import require_no_stream
from ops.actions.script_process import ScriptProcess
from pipelines.backfill.scripts.declarations import by_query, upsert_keys
from pipelines.delivery.restore.base import Mark
from pipelines.delivery.restore.plan import Effect, SinkPlan, unrestored_plan
from pipelines.metastore.registry import Registry
from pipelines.scripts.deployment.definition import QueryRecord, Script

_OUTSIDE_STREAMS = "a job outside Rollforward that streams from this sink fails at the removal, or gets the rows twice"


def check_sink(script: ScriptProcess, registry: Registry, query: str, mark: Mark | None) -> SinkPlan:
    """The plan for a query's sink, given its mark at the point. It changes nothing, and needs Spark only with a mark.

    Raises `InvalidInput` if the sink's rows would have to be removed, and cannot be.
    """
    assert script.row.script is not None
    deployed = Script.from_json(script.row.script)
    record = next(each for each in deployed.queries if each.name == query)
    unrestored = unrestored_plan(
        record.current[0],
        record.output_mode,
        is_idempotent=_is_idempotent(deployed, record),
        targets=list(dict.fromkeys(f"{kind} {target}" for kind, target, *_ in record.writes)),
    )
    if mark is None:
        return unrestored
    # Imported late, because it loads Spark.
    from pipelines.admin.restore_sink import check_marked

    if (checked := script.call(query, check_marked, mark)) is None:
        changed = f"the sink has changed: at the point the query appended to {mark['url']}, which is left as it is"
        return replace(unrestored, warnings=(changed, *unrestored.warnings))
    location, text = checked
    require_no_stream(registry, script.row, query, location)
    return SinkPlan(Effect.REMOVED, unrestored.sink, text, (_OUTSIDE_STREAMS,))


def _is_idempotent(script: Script, record: QueryRecord) -> bool:
    """Whether the query's function is declared idempotent, and none of its writes has shown otherwise."""
    if record.name not in by_query(upsert_keys(script.idempotent), script.queries):
        return False
    # Imported late, because it loads Spark.
    from pipelines.backfill.scripts.function import appended_target

    return not appended_target(record)


def restore_sink(script: ScriptProcess, query: str, mark: Mark, rewind_id: str) -> str:
    """Remove the rows that a stopped query wrote after the mark, and say how to read them. It can be repeated."""
    from pipelines.admin.restore_sink import restore_marked

    return script.call(query, restore_marked, mark, rewind_id)
