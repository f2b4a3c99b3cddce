"""`backfill`: recompute a time range of a result and correct what differs."""

from typing import Annotated

import typer

from ops.cli.options import Json, PipelineName
from ops.cli.past import time_ms
from ops.cli.schedule import ALLOW_DIFFERENCES_HELP
from ops.cli.work import working
from ops.terminal.output import answer, note, say, table


def register(app: typer.Typer) -> None:
    """Add the `backfill` command to the CLI."""
    app.command(
        epilog="[bold]rollforward backfill flights --from 2013-01-01 --to 2013-01-08 --dry-run[/]\n\n"
        "[bold]rollforward backfill shop --query hourly --from 2026-03-01T06:00 --to 2026-03-01T09:00[/]\n\n"
        "In Dagster, materialize partitions of <table>_by_day or <table>_by_hour. "
        "To backfill regularly, see [bold]rollforward schedule[/]."
    )(backfill)


def backfill(
    pipeline: PipelineName,
    since: Annotated[
        str, typer.Option("--from", metavar="TIME", help="Start, inclusive: 2026-03-01 or 2026-03-01T06:00 (UTC).")
    ],
    until: Annotated[str, typer.Option("--to", metavar="TIME", help="End, exclusive.")],
    query: Annotated[
        str | None,
        typer.Option(
            "--query",
            help="Backfill only this query. Default: SQL's single-stage aggregations of one stream if any, else --all.",
        ),
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Backfill every query that needs no --into.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only compare with the stream's result; change nothing.")
    ] = False,
    into: Annotated[
        str,
        typer.Option("--into", metavar="DESTINATION", help="Write the range's rows here, not to the query's own sink."),
    ] = "",
    time_column: Annotated[
        str,
        typer.Option(
            "--time-column", metavar="COLUMN", help="The column of a script's result that the range applies to."
        ),
    ] = "",
    current_tables: Annotated[
        bool, typer.Option("--current-tables", help="Join with today's rows of a table whose history is gone.")
    ] = False,
    allow_differences: Annotated[
        list[str] | None, typer.Option("--allow-differences", metavar="[PIPELINE.]QUERY", help=ALLOW_DIFFERENCES_HELP)
    ] = None,
    timeout_s: Annotated[float, typer.Option("--timeout", min=1, help="Seconds to wait for each query.")] = 3600.0,
    json: Json = False,
) -> None:
    """Recompute a time range from the source topic, late records included, while the pipeline runs.

    Use it when one time range is wrong, or lacks late records. The range's open state is corrected. The range's written
    rows are corrected. With --into, or a destination stored at deploy, the rows go there, and the query's state and
    sink stay as they are. It returns once the query's SQL sinks have the corrections.

    A backfill is safe to repeat. If one query's backfill is rejected, the others still run and the command then fails.
    """
    from ops.operations.backfill import Backfill
    from pipelines.plan.backfills import BackfillOptions

    if every and query is not None:
        raise typer.BadParameter("--all cannot be combined with --query")
    options = BackfillOptions(into, time_column, current_tables, tuple(allow_differences or ()))
    from_ms, to_ms = time_ms(since), time_ms(until)
    assert from_ms is not None
    assert to_ms is not None
    operation = Backfill(from_ms, to_ms, query, every, dry_run, options, timeout_s)
    with working(pipeline, f"Backfill of {pipeline}") as work:
        plan = operation.plan(work)
        outcome = operation.run(work, plan)
    done, failures, skipped = outcome.done, outcome.failures, plan.skipped
    if done and not json:
        names = list(dict.fromkeys(name for one in done for name in one.shown_counts))
        table(("query", "batch", *names), [(one.query, one.batch, *map(one.shown_counts.get, names)) for one in done])
        for name, reason in skipped.items():
            say(f"Skipped {name}: {reason}.")
        if dry_run:
            say("Nothing was changed. Run without --dry-run to apply the corrections.")
    for warning in filter(None, (one.warning for one in done)):
        note(f"Warning: {warning}")
    for other in failures[1:]:
        note(str(other))
    if failures:
        raise failures[0]
    if json:
        answer(
            {"pipeline": pipeline, "dry_run": dry_run, "queries": [one.to_json() for one in done], "skipped": skipped}
        )
