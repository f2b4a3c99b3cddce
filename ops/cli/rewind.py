"""`rewind`: take a pipeline's state, offsets and tables back to a restore point."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from ops.cli.deploy_changes import nothing_changed
from ops.cli.options import Json, PipelineName
from ops.cli.past import time_ms
from ops.cli.work import working
from ops.terminal.output import answer, confirm, note, progress_paused, say
from statestore.runtime.logs import only_warnings

if TYPE_CHECKING:
    from ops.operations.rewind import Rewind
    from ops.operations.work import Work
    from ops.undo.plan import Request, RewindPlan


def register(app: typer.Typer) -> None:
    """Add the `rewind` command to the CLI."""
    app.command(
        epilog='[bold]rollforward rewind orders --at "2026-03-01 14:00" --dry-run[/]\n\n'
        "[bold]rollforward rewind orders --before-revision 8 --revert[/]\n\n"
        "Without --at or --before-revision, it finishes a rewind that was interrupted."
    )(rewind)


def rewind(
    pipeline: PipelineName,
    at: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Use the newest restore point up to this time: 2026-03-01T12:00:00 (UTC), or -90 for 90 seconds ago.",
        ),
    ] = None,
    before_revision: Annotated[
        int | None,
        typer.Option(metavar="REVISION", min=1, help="Go back to the deploy of this revision; 1 is the start."),
    ] = None,
    revert: Annotated[
        bool, typer.Option("--revert", help="With --before-revision: also deploy the code from before it.")
    ] = False,
    allow_repeats: Annotated[
        bool, typer.Option("--allow-repeats", help="Accept that a sink which cannot be restored gets rows twice.")
    ] = False,
    abandon: Annotated[
        bool, typer.Option("--abandon", help="Release a pipeline whose rewind cannot be finished.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show the plan. A script's own code still runs.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    json: Json = False,
    queries: Annotated[
        list[str] | None,
        typer.Option("--query", metavar="QUERY", help="Rewind only this query. Repeat it for several. Default: all."),
    ] = None,
    allow_differences: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[PIPELINE.]QUERY",
            help="Accept that this query can lose rows or get others, as the plan says. Repeat it for several.",
        ),
    ] = None,
    downstream: Annotated[
        bool,
        typer.Option("--downstream", help="Also rewind the queries that stream from its Delta tables, and so on down."),
    ] = False,
    stop: Annotated[
        bool,
        typer.Option(
            "--stop", help="Stop the pipeline before the checks. It stays stopped unless the rewind goes ahead."
        ),
    ] = False,
    writes: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[PIPELINE.]QUERY=TABLE[,TABLE]",
            help="Restore these tables of a foreachBatch function, with the promise of `deploy --writes`. Repeat it for several.",
        ),
    ] = None,
    allow_lost_edits: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[PIPELINE.]QUERY",
            help="Also undo the DELETEs and UPDATEs that others have run on this query's tables. Repeat it for several.",
        ),
    ] = None,
) -> None:
    """Take a pipeline back to a restore point, so that it processes its input again from there.

    Use it when everything since a known time is wrong. State and offsets go back to that point. Delta appends and files
    are removed, the tables of `--writes` are restored, and SQL tables are corrected. Other sinks get the later rows again.

    It stops the pipeline, and starts it again if it was running. It keeps the deployed code, so fix or revert that first.
    """
    from ops.undo.plan import Request

    request = Request(
        time_ms(at),
        before_revision,
        revert,
        allow_repeats,
        tuple(queries or ()),
        tuple(allow_differences or ()),
        downstream,
        writes=tuple(writes or ()),
        allow_lost_edits=tuple(allow_lost_edits or ()),
    )
    if json and not (yes or dry_run):
        raise typer.BadParameter("--json cannot ask for confirmation; add --yes")
    if abandon and (request.has_target or dry_run or stop):
        raise typer.BadParameter("--abandon cannot be combined with --at, --before-revision, --dry-run or --stop")
    if stop and not request.has_target:
        raise typer.BadParameter("--stop needs --at or --before-revision")
    with only_warnings():
        if abandon:
            _abandon(pipeline, yes=yes, json=json)
        elif dry_run:
            _preview(pipeline, request, stop=stop, json=json)
        else:
            _rewind(pipeline, request, stop=stop, yes=yes, json=json)


@contextmanager
def _stopped_first(work: Work, operation: Rewind, *, stop: bool) -> Iterator[None]:
    """With `stop`, stop the pipeline before the block, and say so if it is still stopped afterwards."""
    try:
        if stop:
            operation.stop_for_preview(work)
        yield
    finally:
        if stop and (row := work.definition()).awaits_undo and row.rewind is None:
            note(f"{row.name} is stopped until you rewind it, or run `rollforward start {row.name}`.")


def _preview(pipeline: str, request: Request, *, stop: bool, json: bool) -> None:
    from ops.operations.rewind import Rewind

    operation = Rewind(request)
    with working(pipeline, f"Planning the rewind of {pipeline}") as work, _stopped_first(work, operation, stop=stop):
        plan = operation.plan(work)
        is_stopped = stop and work.definition().awaits_undo
    if json:
        answer({**plan.to_json(), "dry_run": True})
        return
    unchanged = nothing_changed(plan.remains)
    unchanged = unchanged.replace("Nothing", "Nothing else", 1) if is_stopped else unchanged
    say("\n".join([*plan.lines(), *plan.needs("rewind"), unchanged]))


def _confirm(plan: RewindPlan) -> None:
    with progress_paused():
        say("\n".join(plan.lines()))
        plan.require_accepted()
        confirm(f"Rewind {', '.join(each.pipeline for each in plan.parts)}?")


def _rewind(pipeline: str, request: Request, *, stop: bool, yes: bool, json: bool) -> None:
    from ops.operations.rewind import Rewind

    operation, dagster = Rewind(request), list[str]()
    with (
        working(pipeline, f"Rewinding {pipeline}", lambda reload: dagster.append(reload.text)) as work,
        _stopped_first(work, operation, stop=stop),
    ):
        if yes:
            result = operation.run(work)
        else:
            with operation.previewing(work) as preview:
                _confirm(preview.plan)
                result = operation.run_confirmed(work, preview)
    if json:
        answer({**result.to_json(), "dry_run": False})
        return
    # A backfill may have finished since the preview.
    if yes or result.plan.warnings:
        say("\n".join(result.plan.lines()))
    say("\n".join(result.lines()))
    for text in filter(None, dagster):
        say(f"Dagster {text}")


def _abandon(pipeline: str, *, yes: bool, json: bool) -> None:
    from ops.operations.rewind import abandon

    if not yes:
        confirm(f"Rows that the rewind has removed from the sinks of {pipeline} stay removed. Abandon it?")
    with working(pipeline, f"Abandoning the rewind of {pipeline}") as work:
        is_partial = abandon(work)
    if json:
        answer({"pipeline": pipeline, "abandoned": True, "partly_rewound": is_partial})
    elif is_partial:
        say(f"{pipeline} is stopped, and may be partly rewound. Rows that were removed from its sinks stay removed.")
        say("To get them back, rewind it again or run a backfill, before you drop it.")
    else:
        say(f"The rewind had changed nothing. Next: rollforward start {pipeline}")
