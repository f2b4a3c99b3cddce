"""The job that replaces a deployed pipeline's code with the current code in the project.

As in `ops.dagster.project`, the code never comes from a run's configuration.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import dagster as dg
from pydantic import Field

from ops.dagster import markdown
from ops.dagster.deployed import current
from ops.dagster.failure import as_dagster_failure
from ops.dagster.project import project_folder, reload_location
from ops.dagster.reported import table
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import progress_log, tag_preview, tag_run
from ops.dagster.times import AN_EXAMPLE, time_ms
from ops.machine.environment import settings_now
from ops.observability.launchpad import launchpad_link
from pipelines.config.settings import Settings
from pipelines.metastore.registry import RUNNING, Registry
from pipelines.plan.replacement import QueryChange
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from ops.project.manifest import Entry

REPLACE_OP = "replace"
_TAGS = {"rollforward/managed": "true", "dagster/max_retries": "0", "dagster/max_runtime": "3600"}
_COLUMNS = dict.fromkeys(("query", "change", "stores", "details"), "string")


class ReplaceConfig(dg.Config):
    """Options of the job that replaces a pipeline's code."""

    pipeline: str = Field(description="Name of a deployed pipeline that the pipelines.toml of `project_dir` lists.")
    dry_run: bool = Field(default=False, description="Only show what would become of each query and store.")
    compare_rows: bool = Field(
        default=False,
        description="With `dry_run`: run both revisions of a script on recent input, and compare their rows.",
    )
    downstream: bool = Field(default=False, description="Also compare the queries that stream from its Delta tables.")
    call: list[str] = Field(
        default=[],
        description="The queries whose foreachBatch functions the comparison may call, each as [PIPELINE.]QUERY. "
        "What they do through Python's own clients really happens.",
    )
    since: str = Field(
        default="", description=f"Compare from the last restore point before this time, as in {AN_EXAMPLE}."
    )


@dg.op(name=REPLACE_OP, description="Gives a pipeline the code in the project, and keeps its offsets and state.")
def replace_op(context: dg.OpExecutionContext, config: ReplaceConfig) -> dict[str, Any]:
    """Replace the pipeline's code with the project's current code.

    The run fails if the change needs a rebuild of the state, even in a dry run, or if the new driver does not start.
    """
    # Loading the definitions must not load Kafka's library.
    from ops.actions.replace import require_replaceable
    from ops.project.apply import entry_changes, replace_entry
    from ops.project.manifest import MANIFEST, read_manifest

    name, settings, on_progress = config.pipeline, settings_now(), progress_log(context)
    with as_dagster_failure(), current(settings) as registry:
        if config.dry_run:
            tag_preview(context, name)
        before, folder = registry.pipeline(name), project_folder(settings)
        if (entry := read_manifest(folder).get(name)) is None:
            hint = f"add a table [{name}] with its `file` to {folder / MANIFEST}"
            raise InvalidInput("the project does not list this pipeline", pipeline=name, hint=hint)
        changes: Sequence[QueryChange]
        if config.compare_rows:
            return _compare_rows(context, config, folder, entry, settings, registry)
        if config.downstream or config.call or config.since:
            raise InvalidInput("`downstream`, `call` and `since` need `compare_rows`")
        if config.dry_run:
            if entry.is_script:
                rows = {"pipeline": name, "dry_run": True, "compare_rows": True, "downstream": True}
                link = f"[Compare the rows]({launchpad_link(replace_pipeline.name, REPLACE_OP, rows)})"
                context.add_output_metadata({"rows": dg.MetadataValue.md(f"{link} of both revisions on recent input.")})
            changes = entry_changes(folder, name, entry, settings, registry)
            _log(context, changes)
            require_replaceable(settings, registry, name, changes, entry.allow_differences)
        else:
            if before.desired == RUNNING:
                require_lasting_machine(context.instance)
            # Tag the run, so that the reconcile sensor does not act on the pipeline meanwhile.
            tag_run(context, name)
            try:
                changes = replace_entry(folder, name, entry, settings, registry, on_progress)
            finally:
                # The new code is deployed even if its driver has failed.
                if (revision := registry.pipeline(name).revision) != before.revision:
                    context.log.info(f"Revision {revision} of {name} is deployed")
                    reload_location(context, settings)
            _log(context, changes)
        revision = registry.pipeline(name).revision
    result = "dry run" if config.dry_run else "unchanged" if revision == before.revision else "replaced"
    context.log.info(f"{name} is replaced" if result == "replaced" else f"{name} keeps its revision ({result})")
    context.add_output_metadata(
        {"result": result, "revision": revision, "changes": table(map(_row, changes), _COLUMNS)}
    )
    return {"pipeline": name, "result": result, "revision": revision, "changes": [each.to_json() for each in changes]}


def _compare_rows(
    context: dg.OpExecutionContext,
    config: ReplaceConfig,
    folder: Path,
    entry: Entry,
    settings: Settings,
    registry: Registry,
) -> dict[str, Any]:
    """Like `deploy --preview`, but without samples. The run fails unless the verdict is "same"."""
    from ops.project.apply import script_request
    from ops.scripts.preview import Options, preview_script
    from ops.scripts.preview_text import preview_lines
    from pipelines.compare.verdict import SAME

    if not (config.dry_run and entry.is_script):
        raise InvalidInput("`compare_rows` needs `dry_run`, and a PySpark script", pipeline=config.pipeline)
    request = script_request(folder, config.pipeline, entry, True)
    options = Options(time_ms("since", config.since), config.downstream, tuple(config.call))
    report = preview_script(request, options, settings, registry, progress_log(context), has_samples=False)
    text = "\n".join(preview_lines(report))
    context.log.info(text)
    metadata: dict[str, Any] = {
        "result": f"preview: {report['verdict']}",
        "rows": dg.MetadataValue.md(markdown.block(text)),
    }
    if report["verdict"] != SAME:
        raise dg.Failure(f"The preview's verdict is: {report['verdict']}. Nothing was deployed.", metadata=metadata)
    context.add_output_metadata(metadata)
    return report


def _row(change: QueryChange) -> dict[str, str | int]:
    stores = ", ".join(f"{name}: {fate}" for name, fate in change.stores.items())
    details = change.reason or "; ".join(change.notes)
    return {"query": change.query, "change": change.change, "stores": stores, "details": details}


def _log(context: dg.OpExecutionContext, changes: Sequence[QueryChange]) -> None:
    for change in changes:
        context.log.info(" | ".join(str(cell) for cell in _row(change).values() if cell))


@dg.job(
    executor_def=dg.in_process_executor,
    tags=_TAGS,
    description="Replaces a pipeline's code, like `rollforward deploy --replace`. Its job asset links here.",
)
def replace_pipeline() -> None:
    """The Dagster job that replaces one pipeline's code."""
    replace_op()
