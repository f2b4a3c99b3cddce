"""`backfill`: recompute a time range of a result and correct what differs."""

from __future__ import annotations

from typing import Annotated

import typer

from ops.cli.context import settings_of_here
from ops.cli.options import Json, PipelineName
from ops.cli.past import time_ms
from ops.machine.registry import registry_of
from ops.terminal.output import answer, progress, say, table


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
        str | None, typer.Option("--query", help="Backfill only this table. Default: all that are grouped by time.")
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only compare with the stream's result; change nothing.")
    ] = False,
    into: Annotated[
        str,
        typer.Option("--into", metavar="DESTINATION", help="Write the range's rows here, not to the query's own sink."),
    ] = "",
    current_tables: Annotated[
        bool, typer.Option("--current-tables", help="Join with today's rows of a table whose history is gone.")
    ] = False,
    timeout_s: Annotated[float, typer.Option("--timeout", min=1, help="Seconds to wait for each query.")] = 3600.0,
    json: Json = False,
) -> None:
    """Recompute a time range from the source topic, late records included, while the pipeline runs.

    Keys that differ from the stream's result are corrected in the store and the result topic, so repeating a backfill
    changes nothing. A long backfill runs in slices with live batches between them.
    """
    from ops.actions.backfill import backfill as run
    from ops.actions.backfill import periods_of
    from pipelines.plan.backfills import BackfillOptions

    options = BackfillOptions(destination=into, current_tables=current_tables)
    bounds = time_ms(since), time_ms(until)
    assert bounds[0] is not None
    assert bounds[1] is not None
    with registry_of(settings_of_here()) as registry, progress(f"Backfill of {pipeline}") as tell:
        done = [
            run(
                registry,
                pipeline,
                one,
                from_ms=bounds[0],
                to_ms=bounds[1],
                dry_run=dry_run,
                timeout_s=timeout_s,
                tell=tell,
                options=options,
            )
            for one in periods_of(registry, pipeline, query, options)
        ]
    if json:
        answer({"pipeline": pipeline, "dry_run": dry_run, "queries": [one.to_json() for one in done]})
        return
    names = ("keys", "equal", "changed", "added", "removed", "expired", "records", "slices")
    table(("query", "batch", *names), [(o.query, o.batch, *(o.counts.get(n, 0) for n in names)) for o in done])
    if dry_run:
        say("Nothing was changed. Run without --dry-run to apply the corrections.")
