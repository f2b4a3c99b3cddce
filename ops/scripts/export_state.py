"""Exports a query of a stopped script to a Spark checkpoint: checks the pipeline, and runs the export in a child process."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, cast

from ops.actions.handled_letters import handled_letters
from ops.actions.past import require_stopped
from ops.machine.environment import Progress, driver_environment, with_jars, with_spark
from ops.machine.jvm_output import filtered_child
from ops.mailbox import client
from ops.mailbox.tables import EXPORT
from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.host.child import ChildEnded
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.reads.dead_letters import COUNTED_OFFSETS, kind_of, read_letters
from pipelines.scripts.deployment.definition import Script
from statestore.errors import InvalidInput, Unavailable

if TYPE_CHECKING:
    from pipelines.script_runtime.exporter import Exported, ExportRequest

_WORKER = "pipelines.script_runtime.exporter:ExportWorker"


def export_state(
    settings: Settings, registry: Registry, pipeline: str, query: str | None, location: str, on_progress: Progress
) -> dict[str, Any]:
    """Export the query, by default the only stateful one, here or on the pipeline's agent. Returns the report as JSON.

    Raises `InvalidInput` if the pipeline is not stopped or the query cannot be exported.
    """
    if without_secrets(location) != location:
        hint = "give the credentials in the script's Hadoop settings, or in the environment"
        raise InvalidInput("the location is stored with the pipeline, so it must not hold a secret", hint=hint)
    name = _chosen(registry.pipeline(pipeline), query)
    require_stopped(settings, registry, pipeline)
    if settings.agent:
        return dict(
            client.ask_group(registry, settings.agent, EXPORT, pipeline, on_progress, query=name, location=location)
        )
    # Imported late, because they load Spark, and every agent imports this module.
    from pipelines.admin.export_point import export_point
    from pipelines.script_runtime.exporter import ExportRequest

    row = registry.pipeline(pipeline)
    point = export_point(deployed_chains(row)[name], settings)
    letters = _dead_letters(row, name, settings, registry)
    settings = with_jars(with_spark(settings, on_progress), row)
    exported = _run(ExportRequest(row, settings, name, point, location), on_progress)
    report = {"pipeline": pipeline, "query": name, **asdict(exported), "dead_letters": letters.total()}
    return {**report, "warnings": [*exported.warnings, *_warnings(row, name, letters)]}


def _chosen(row: PipelineDefinition, query: str | None) -> str:
    """The name of the query to export."""
    if row.script is None:
        raise InvalidInput("only a PySpark script can be exported to Spark", pipeline=row.name)
    script, chains = Script.from_json(row.script), deployed_chains(row)
    if script.cloning is not None:
        reason = "on Spark, the script would write to the destinations of the original"
        raise InvalidInput("a clone cannot be exported to Spark", pipeline=row.name, reason=reason)
    query = query and find_query(query, script_names(row.script))
    if query is None:
        stateful = [name for name, chain in chains.items() if any(each.stage.state_schema for each in chain)]
        if len(stateful or chains) == 1:
            return next(iter(stateful or chains))
    elif query in chains:
        return query
    if not chains or any(each.name == query for each in script.queries):
        hint = "start the script on Spark; it continues from its own checkpoint"
        raise InvalidInput(
            "the query already runs on Spark, so there is nothing to export", pipeline=row.name, hint=hint
        )
    message = "the script has several queries to export" if query is None else "the script has no such query"
    raise InvalidInput(message, pipeline=row.name, queries=", ".join(chains), hint="name one with --query")


def _dead_letters(row: PipelineDefinition, query: str, settings: Settings, registry: Registry) -> Counter[str]:
    """The query's recent dead letters that were neither replayed nor backfilled, by the category of their reason."""
    is_handled = handled_letters(row, registry)
    letters = read_letters(row, settings.kafka_config(), offsets_max=COUNTED_OFFSETS)
    return Counter(kind_of(each["reason"]) for each in letters if each["query"] == query and not is_handled(each))


def _warnings(row: PipelineDefinition, query: str, letters: Counter[str]) -> Iterator[str]:
    if letters:
        reasons = ", ".join(f"{count:,} x {reason}" for reason, count in letters.most_common(3))
        yield (
            f"{query} has dead letters that were not replayed ({reasons}), and Spark will not read those records "
            f"again; see them with `rollforward dead-letters {row.name}`"
        )
    assert row.script is not None
    exported = {query, *(name for name, _, _ in Script.from_json(row.script).exports)}
    if others := [name for name in deployed_chains(row) if name not in exported]:
        yield f"export {', '.join(others)} too, or Spark repeats what the pipeline has written for them"


def _run(request: ExportRequest, on_progress: Progress) -> Exported:
    """Run the export in a process of its own, since the script takes that over. Its output goes to stderr."""
    try:
        with filtered_child(_WORKER, [request], driver_environment(request.settings)) as child:
            return cast("Exported", child.result(on_progress))
    except ChildEnded as ended:
        hint = "its output is above, or in the agent's log; repeat the command"
        raise Unavailable("the export ended without a result", exit_code=ended.exit_code, hint=hint) from None
