"""`init` and `apply`: pipelines as code."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ops.cli import deploy_script, deploy_wait, schedule
from ops.cli.context import settings_of_here
from ops.cli.guard import describe, error_text
from ops.cli.options import Json
from ops.machine.registry import registry_of
from ops.terminal.output import answer, note, say, table
from statestore.runtime.clock import Deadline

if TYPE_CHECKING:
    from ops.project.trial import Deploy
    from pipelines.metastore.registry import PipelineDefinition
    from pipelines.scripts.deployment.definition import QueryRecord

FAILED = "failed"


def register(app: typer.Typer) -> None:
    """Add the `init` and `apply` commands to the CLI."""
    app.command(epilog="[bold]rollforward init jobs[/]")(init)
    app.command(
        epilog="[bold]rollforward apply jobs --replace[/]\n\nApplying runs the code of each script until it waits for its queries. "
        "Pipelines that the file does not list are left alone."
    )(apply)


def init(
    folder: Annotated[Path, typer.Argument(file_okay=False, help="The project's folder.")] = Path(),
) -> None:
    """Create a project with a pipelines.toml, a SQL pipeline and a PySpark job."""
    from ops.project.scaffold import create_project

    for path in create_project(folder):
        say(f"Created {path}")
    say(f"Both jobs read the topic `orders`. Create it or edit them, then run: rollforward apply {folder}")


def apply(
    folder: Annotated[
        Path | None, typer.Argument(file_okay=False, help="The project's folder. Default: project_dir, or this one.")
    ] = None,
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Give pipelines whose code has changed the new code, and keep their state."),
    ] = False,
    json: Json = False,
    wait: deploy_wait.Wait = False,
    wait_timeout: deploy_wait.Timeout = deploy_wait.TIMEOUT_S,
) -> None:
    """Deploy every pipeline in a project's pipelines.toml, with its schedules and owners.

    It prints where each script's queries run and what their sinks guarantee.
    A pipeline that fails does not stop the others, and the command then exits with 1.
    --wait judges unchanged pipelines too.
    """
    from ops.project.apply import UNCHANGED, apply_entry
    from ops.project.manifest import read_manifest
    from pipelines.scripts.deployment.definition import Script

    settings = settings_of_here()
    folder = (folder or settings.project_dir or Path()).resolve()
    entries, results = read_manifest(folder), list[dict[str, Any]]()
    queries: dict[str, tuple[QueryRecord, ...]] = {}
    deploys: list[Deploy] = []
    with registry_of(settings) as registry:
        for name, entry in entries.items():
            before = registry.find(name)
            try:
                result = apply_entry(
                    folder, name, entry, settings, registry, replace=replace, on_progress=_print_progress
                )
                results.append({"pipeline": name, "result": result})
                if (script := registry.pipeline(name).script) is not None:
                    queries[name] = Script.from_json(script).queries
                    results[-1]["queries"] = [_guarantee(query) for query in queries[name]]
                if wait:
                    deploys.append(_deploy_of(before, registry.pipeline(name)))
            except Exception as error:
                if (described := describe(error)) is None:
                    raise
                note(f"{name}: {error_text(described)}")
                results.append({"pipeline": name, "result": FAILED, "error": described})
                # The new code may be stored, and have failed at its start.
                if wait and before and (row := registry.find(name)) and row.revision != before.revision:
                    deploys.append(_deploy_of(before, row, described["message"]))
    outcomes = {each["result"] for each in results}
    dagster = schedule.reload_dagster(settings) if outcomes - {UNCHANGED, FAILED} else ""
    deadline = Deadline(wait_timeout)
    trials = {each.row.name: deploy_wait.awaited(settings, each, deadline) for each in deploys}
    if json:
        results = [
            each | (trials[each["pipeline"]].to_json() if each["pipeline"] in trials else {}) for each in results
        ]
        answer({"pipelines": results, "dagster": dagster or None})
    else:
        table(("pipeline", "result"), [(each["pipeline"], each["result"]) for each in results])
        for name, records in queries.items():
            say(f"\nPipeline {name}")
            say("\n\n".join(map(deploy_script.describe, records)))
        if dagster:
            say(f"Dagster {dagster}")
        for trial in trials.values():
            say(f"\n{trial.text}")
    if FAILED in outcomes or not all(trial.has_passed for trial in trials.values()):
        raise typer.Exit(1)


def _deploy_of(before: PipelineDefinition | None, row: PipelineDefinition, start_error: str = "") -> Deploy:
    from ops.project.trial import Deploy
    from pipelines.metastore.registry import RUNNING

    was_running = any(each.desired == RUNNING for each in (before, row) if each)
    return Deploy(row, before is None or before.revision != row.revision, was_running, start_error)


def _guarantee(query: QueryRecord) -> dict[str, str]:
    """These fields of a query have the same names in `deploy --json`."""
    fields = ("engine", "reason", "state", "sink", "guarantee", "guarantee_reason")
    return {"query": query.name, **{field: getattr(query, field) for field in fields}}


def _print_progress(step: str, detail: str) -> None:
    note(f"{step}: {detail}")
