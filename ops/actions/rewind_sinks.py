"""Decides what a rewind does to the sink of a script's query, and does it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ops.actions.rewind_readers import require_no_stream
from ops.actions.script_process import ScriptProcess
from pipelines.backfill.scripts.declarations import by_query, upsert_keys
from pipelines.delivery.restore.base import Mark
from pipelines.delivery.restore.plan import Effect, SinkPlan, unrestored_plan
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import Registry
from pipelines.plan.stage import Stage
from pipelines.scripts.deployment.definition import QueryRecord, Script

_OUTSIDE_STREAMS = "a job outside Rollforward that streams from this sink fails at the removal, or gets the rows twice"
# How the names of a deduplication's stores begin. It is the only state of update mode that never updates a row.
_DEDUPLICATION = "deduplicate-"


def check_sink(
    script: ScriptProcess,
    registry: Registry,
    query: str,
    mark: Mark | None,
    *,
    stages: Sequence[Stage] = (),
    versions: Sequence[QueryRecord] = (),
) -> SinkPlan:
    """The plan for a query's sink, given its mark at the point. It changes nothing.

    stages: the query's, if it runs on the engine.
    versions: its `stored_records`.

    Raises `InvalidInput` if the sink's rows would have to be removed, and cannot be.
    """
    assert script.row.script is not None
    deployed = Script.from_json(script.row.script)
    record = next(each for each in deployed.queries if each.name == query)
    # A replacement begins without the writes that were seen, and its code may not have run yet.
    seen = [record] if record.writes else versions
    unrestored = unrestored_plan(
        record.current[0],
        record.output_mode,
        updates_rows=any(not store.name.startswith(_DEDUPLICATION) for stage in stages for store in stage.stores),
        is_idempotent=_is_idempotent(script, deployed, record, seen),
        targets=list(dict.fromkeys(f"{kind} {target}" for each in seen for kind, target, *_ in each.writes)),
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


def stored_records(body: PipelineBody, query: str) -> list[QueryRecord]:
    """The query's records in the deployed script, and in the replaced ones that the definition still has.

    One more has only the writes that were last seen, because the version that made them may no longer be stored.
    """
    scripts = [body["script"], *(each["script"] for each in body.get("earlier", ()))]
    records = [each for script in scripts for each in Script.from_json(script).queries if each.name == query]
    if seen := body.get("earlier_writes", {}).get(query):
        writes = tuple((kind, target, guarantee, reason) for kind, target, guarantee, reason in seen["writes"])
        blank = QueryRecord(query, "", "", "", "", "", "")
        records.append(replace(blank, writes=writes, plain_appends=tuple(seen["plain_appends"])))
    return records


def _is_idempotent(script: ScriptProcess, deployed: Script, record: QueryRecord, seen: Sequence[QueryRecord]) -> bool:
    """Whether the query's function is declared idempotent, and neither its source nor a `seen` write shows otherwise."""
    if record.name not in by_query(upsert_keys(deployed.idempotent), deployed.queries):
        return False
    # Imported late, because they load Spark.
    from pipelines.admin.restore_sink import repeats_writes
    from pipelines.backfill.scripts.function import appended_target

    if any(map(appended_target, seen)):
        return False
    # A deploy reads the function's source only for a backfill, which a query that streams from a table cannot have.
    return not record.tables or not script.call(record.name, repeats_writes)


def restore_sink(script: ScriptProcess, query: str, mark: Mark, rewind_id: str) -> str:
    """Remove the rows that a stopped query wrote after the mark, and say how to read them. It can be repeated."""
    from pipelines.admin.restore_sink import restore_marked

    return script.call(query, restore_marked, mark, rewind_id)
