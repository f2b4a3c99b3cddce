"""`revert`: deploy an earlier revision's code again."""

from typing import Annotated

import typer

from ops.cli import deploy_changes
from ops.cli.options import Json
from ops.cli.work import working
from ops.terminal.output import answer, say
from statestore.runtime.logs import only_warnings


def register(app: typer.Typer) -> None:
    """Add the `revert` command to the CLI."""
    app.command(epilog="[bold]rollforward revert orders[/]\n\n[bold]rollforward revert orders --to 7[/]")(revert)


def revert(
    pipeline: Annotated[str, typer.Argument(metavar="PIPELINE", help="Name of a deployed pipeline.")],
    to: Annotated[
        int | None, typer.Option(metavar="REVISION", help="A revision that `status PIPELINE` lists.", min=1)
    ] = None,
    keep_undelivered: deploy_changes.KeepUndelivered = False,
    allow_differences: deploy_changes.AllowDifferences = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the revert and show it. A script's own code still runs.")
    ] = False,
    json: Json = False,
) -> None:
    """Give a pipeline the code and launch line of its previous revision.

    This is a replacement: it makes a new revision, and keeps today's variables. State and offsets stay. Written rows
    stay.
    """
    from ops.operations.revert import Revert

    operation, reloads = Revert(to, keep_undelivered, tuple(allow_differences or ())), list[str]()
    with only_warnings():
        with working(pipeline, f"Planning the revert of {pipeline}") as work:
            plan = operation.plan(work)
        if not json:
            say("\n".join(plan.lines()))
        row = plan.row
        if not dry_run:
            title = f"Switching {pipeline} to the new version"
            with working(pipeline, title, lambda reload: reloads.append(reload.text)) as work:
                row = operation.run(work, plan)
    changed, dagster = row.revision != plan.row.revision, "".join(reloads)
    if json:
        outcome = {"dry_run": dry_run, "changed": changed, "revision": row.revision, "dagster": dagster or None}
        answer(plan.to_json() | outcome)
        return
    if not changed:
        say(deploy_changes.nothing_changed(plan.remains))
        return
    say(f"Pipeline {pipeline} is replaced by revision {row.revision}. Its state and results stay as they are.")
    if dagster:
        say(f"Dagster {dagster}")
    if row.desired != "running":
        say(f"Next: rollforward start {pipeline}")
