"""`drop`: delete a stopped pipeline and its state."""

from __future__ import annotations

import typer

from ops.cli.context import settings_of_here
from ops.cli.options import Json, PipelineName
from ops.machine.registry import registry_of
from ops.terminal.output import answer, say


def register(app: typer.Typer) -> None:
    """Add the `drop` command to the CLI."""
    app.command(
        epilog="[bold]rollforward stop flights && rollforward drop flights[/]\n\n"
        "Result topics, dead letters and snapshots are kept. Delete them when they are no longer needed."
    )(drop)


def drop(pipeline: PipelineName, json: Json = False) -> None:
    """Delete a stopped pipeline and its state: changelogs, batch logs, consumer groups and stores."""
    from ops.actions.drop import delete_files, leftover_hints, remote_tasks
    from ops.drivers import control
    from pipelines.metastore.embedded import execute
    from pipelines.metastore.statement import drop_pipeline
    from statestore.errors import InvalidInput

    settings = settings_of_here()
    with registry_of(settings) as registry:
        row = registry.pipeline(pipeline)
        if control.is_running(settings, registry, pipeline):
            raise InvalidInput(
                "pipeline is running or starting",
                pipeline=pipeline,
                hint=f"run `rollforward stop {pipeline}` first",
            )
        remote = remote_tasks(settings, registry, row)
    outcome = execute(drop_pipeline(pipeline), settings)
    left = delete_files(settings, pipeline, remote)
    if json:
        answer({"pipeline": pipeline, **outcome.to_json(), "stores_left": left})
    else:
        say(f"Dropped pipeline {pipeline}. Its result topics are kept.")
        say(f"Any snapshots are kept too. Delete them with: rollforward snapshots gc {pipeline} --dropped")
        for text in leftover_hints(pipeline, left):
            say(text)
