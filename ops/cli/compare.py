"""`compare`: run a PySpark script on Spark and on the engine over the same records, and compare their rows."""

import signal
from typing import Annotated

import typer

from ops.cli import deploy_script, launch_line
from ops.cli.context import configured
from ops.cli.options import Json
from ops.cli.past import time_ms
from ops.terminal.output import answer, note, progress, say

DIFFERENT_CODE = 1
NOT_COMPARED_CODE = 3
_TIME = "2026-03-01T12:00:00 (UTC), or -90 for 90 seconds ago"
_CAUTION = (
    "The script's sinks, checkpoint and consumer groups are not written to. But its code runs up to three times, with "
    "your rights: what plain Python in it or in a UDF does, such as calling a service, is not prevented."
)


def begin_comparison(ctx: typer.Context) -> None:
    """Make a stop signal clean up as Ctrl-C does, and make an error exit as "not compared"."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    ctx.obj["error_code"] = NOT_COMPARED_CODE


def register(app: typer.Typer) -> None:
    """Add the `compare` command to the CLI."""
    app.command(
        cls=launch_line.SubmitCommand,
        epilog="[bold]rollforward compare job.py -- broker:9092[/]\n\n"
        "[bold]rollforward compare job.py --start-from state --records 100000 -- broker:9092[/]\n\n"
        f"{launch_line.HELP}\n\n{_CAUTION}\n\nThe exit code is 0 if every query is the same or is left to Spark, {DIFFERENT_CODE} if one "
        f"differs, and {NOT_COMPARED_CODE} if something could not be compared.",
    )(compare)


def compare(
    ctx: typer.Context,
    file: Annotated[
        str | None, typer.Argument(metavar="FILE", help="A PySpark script, or an installed console script.")
    ] = None,
    module: launch_line.Module = None,
    arguments: deploy_script.Arguments = None,
    records: Annotated[
        int | None,
        typer.Option(min=1, help="How many records each query reads. Default: 1,000,000, or all from --from to --to."),
    ] = None,
    start: Annotated[
        str | None,
        typer.Option("--from", metavar="TIME", help=f"Read from this time, not the newest records: {_TIME}."),
    ] = None,
    end: Annotated[str | None, typer.Option("--to", metavar="TIME", help="Read only records before this time.")] = None,
    start_from: Annotated[
        deploy_script.Start | None,
        typer.Option(
            help="`state` continues from a copy of the job's Spark checkpoint, and `checkpoint` from its offsets with "
            "empty state. `earliest` reads the oldest records, and `latest`, the default, the newest."
        ),
    ] = None,
    _py_files: deploy_script.PyFiles = None,
    _files: deploy_script.Files = None,
    env: deploy_script.Variables = None,
    require: deploy_script.Require = None,
    deterministic: deploy_script.Deterministic = False,
    json: Json = False,
    _pipeline: Annotated[
        str | None,
        typer.Option(
            *("--pipeline", "-p", "--time-column", "--backfill-cron", "--backfill-lookback", "--backfill-timezone"),
            *("--backfill-query", "--backfill-allow-differences", "--idempotent", "--backfill-into", "--start-fresh"),
            *("--writes", "--reads", "--wait-timeout", "--on-error", "--allow-differences", "--call", "--since"),
            hidden=True,
            help="Ignored.",
        ),
    ] = None,
    _flags: Annotated[
        bool,
        typer.Option(
            *("--replace", "--keep-undelivered", "--dry-run", "--backfill-current-tables", "--verbose", "-v"),
            *("--wait", "--preview", "--downstream"),
            hidden=True,
            help="Ignored.",
        ),
    ] = False,
) -> None:
    """Run a PySpark script on Spark and on Rollforward over the same records, and compare the rows of every query.

    It takes the command line of `deploy`, and ignores the options that only concern a deployed pipeline.
    """
    from ops.cli import compare_report
    from ops.machine.environment import on_local_stack, with_spark
    from ops.scripts.compare import compare_script
    from pipelines.compare.offsets import Selection

    if launch_line.is_sql(file, module):
        raise typer.BadParameter("only a PySpark script (.py) can be compared", param_hint="FILE")
    if start is not None and start_from is not None:
        raise typer.BadParameter("specify --from or --start-from, not both")
    from_ms = 0 if start_from == deploy_script.Start.EARLIEST else time_ms(start)
    to_ms = time_ms(end)
    if from_ms is not None and to_ms is not None and to_ms <= from_ms:
        raise typer.BadParameter("--to must be after --from")
    given = deploy_script.request_of("compare", file, arguments, env, require, start_from, deterministic)
    request = launch_line.launched(given, ctx, file, module)
    begin_comparison(ctx)
    note(_CAUTION)
    settings = with_spark(configured())
    with progress("Comparing") as on_progress:
        comparison = compare_script(request, Selection(records, from_ms, to_ms), settings, on_progress)
    if json:
        answer(compare_report.as_json(comparison))
    else:
        say(compare_report.as_text(comparison))
    if comparison.bootstrap_servers != on_local_stack(settings).bootstrap_servers:
        note(f"Before you deploy, set bootstrap_servers to the script's cluster, {comparison.bootstrap_servers}.")
    if not comparison.is_same:
        raise typer.Exit(DIFFERENT_CODE if comparison.is_different else NOT_COMPARED_CODE)
