"""Tells a deploy and a schedule which functions are declared idempotent, but cannot be backfilled at present."""

from pipelines.metastore.function_calls import FunctionHistory, objection_of_calls
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import Registry
from pipelines.metastore.validate import find_body
from pipelines.plan.backfills import FUNCTION
from pipelines.scripts.deployment.definition import Script


def function_warnings(registry: Registry, pipeline: str, replacement: Script | None = None) -> list[str]:
    """Why backfills of the deployed script's functions are rejected, or would be after a `replacement`."""
    with registry.engine.connect() as connection:
        body = find_body(Snapshot(connection), pipeline)
    if body is None or "script" not in body:
        return []
    script, warnings = replacement or Script.from_json(body["script"]), []
    for query in script.queries:
        if query.backfill.get("method") != FUNCTION:
            continue
        history = FunctionHistory.of(body, query.name)
        found = objection_of_calls(history.own(script.code), history.earlier(script.code), reads_id=False)
        if found is not None and found.stops_backfills:
            warnings.append(
                f"backfills of {query.name} are rejected, and a rewind needs --allow-repeats, "
                f"because its foreachBatch function {found.reason}; {found.hint or 'change it'}"
            )
    return warnings
