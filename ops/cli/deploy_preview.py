"""The options and the report of `deploy --preview`."""

from typing import TYPE_CHECKING, Annotated

import typer

from ops.cli.compare import DIFFERENT_CODE, NOT_COMPARED_CODE, begin_comparison
from ops.cli.context import settings_of_here
from ops.cli.past import time_ms
from ops.machine.registry import registry_of
from ops.terminal.output import answer, progress, say

if TYPE_CHECKING:
    from pipelines.scripts.deployment.definition import Request

Preview = Annotated[
    bool,
    typer.Option(
        "--preview",
        help="With --replace, deploy nothing. Run the deployed script and this one on recent input, and show how their "
        f"rows differ. The exit code is {DIFFERENT_CODE} if they do, and {NOT_COMPARED_CODE} if something is not compared.",
    ),
]
Downstream = Annotated[
    bool, typer.Option("--downstream", help="Also preview the queries that stream from the script's Delta tables.")
]
Calls = Annotated[
    list[str] | None,
    typer.Option(
        "--call",
        metavar="[PIPELINE.]QUERY",
        help="Let the preview call this query's foreachBatch or foreach function. What that does through Python's own "
        "clients really happens.",
    ),
]
Since = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Preview from the last restore point before this time: 2026-03-01T12:00:00 (UTC), or -3600 for an hour ago.",
    ),
]


def preview(
    ctx: typer.Context, request: Request, *, downstream: bool, calls: list[str] | None, since: str | None, json: bool
) -> None:
    """Print the report, and exit with the code of its verdict."""
    from ops.scripts.preview import Options, preview_script
    from ops.scripts.preview_text import preview_lines
    from pipelines.compare.verdict import DIFFERENT, SAME

    options = Options(time_ms(since), downstream, tuple(calls or ()))
    begin_comparison(ctx)
    settings = settings_of_here()
    with registry_of(settings) as registry, progress("Previewing") as on_progress:
        report = preview_script(request, options, settings, registry, on_progress, has_samples=True)
    if json:
        answer(report)
    else:
        say("\n".join(preview_lines(report)))
    if report["verdict"] != SAME:
        raise typer.Exit(DIFFERENT_CODE if report["verdict"] == DIFFERENT else NOT_COMPARED_CODE)
