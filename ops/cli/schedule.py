"""`schedule`: show, set or remove a pipeline's backfill schedule."""

from typing import TYPE_CHECKING, Annotated

import typer

from ops.cli.context import settings_of_here
from ops.cli.options import Json, PipelineName
from ops.machine.registry import registry_of
from ops.terminal.output import answer, progress, say

if TYPE_CHECKING:
    from pipelines.config.settings import Settings
    from pipelines.metastore.registry import Registry
    from pipelines.metastore.schedules import BackfillSchedule

CRON_HELP = "When to backfill, as a cron expression: '0 2 * * *' is 02:00 every day."
LOOKBACK_HELP = "How far back each backfill recomputes: 6h, 3d or 2w."
TIMEZONE_HELP = "IANA time zone of the cron expression. Default: UTC."
QUERY_HELP = "Backfill only this query; repeat for several. Default: SQL's single-stage aggregations of one stream if any, else all."
CURRENT_TABLES_HELP = "Let backfills join with today's rows of a table whose history is gone."
ALLOW_DIFFERENCES_HELP = (
    "Go on although this query may end with other rows: it streams from the backfilled sink, or is the backfilled "
    "query and cannot be recomputed exactly, or would undo what others have done to its sink. Repeat for several."
)


def register(app: typer.Typer) -> None:
    """Add the `schedule` command to the CLI."""
    app.command(
        epilog="[bold]rollforward schedule shop --cron '0 2 * * *' --lookback 3d --timezone Europe/Berlin[/]\n\n"
        "[bold]rollforward schedule shop --remove[/]"
    )(schedule)


def schedule(
    pipeline: PipelineName,
    cron: Annotated[str | None, typer.Option("--cron", metavar="CRON", help=CRON_HELP)] = None,
    lookback: Annotated[str | None, typer.Option("--lookback", metavar="DURATION", help=LOOKBACK_HELP)] = None,
    timezone: Annotated[str | None, typer.Option("--timezone", metavar="ZONE", help=TIMEZONE_HELP)] = None,
    queries: Annotated[list[str] | None, typer.Option("--query", metavar="TABLE", help=QUERY_HELP)] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Remove the schedule.")] = False,
    json: Json = False,
    current_tables: Annotated[bool, typer.Option("--current-tables", help=CURRENT_TABLES_HELP)] = False,
    allow_differences: Annotated[
        list[str] | None, typer.Option("--allow-differences", metavar="[PIPELINE.]QUERY", help=ALLOW_DIFFERENCES_HELP)
    ] = None,
) -> None:
    """Show, set or remove a pipeline's backfill schedule. Dagster runs it.

    New options replace the whole schedule. The pipeline keeps running, and its state is not touched.
    """
    from ops.actions.function_warnings import function_warnings
    from pipelines.metastore.embedded import execute
    from pipelines.metastore.statement import schedule_backfill
    from pipelines.scripts.deployment.lineage import resolve_queries

    wanted = from_options(
        cron,
        lookback,
        timezone,
        queries,
        prefix="--",
        current_tables=current_tables,
        allow_differences=allow_differences,
    )
    if remove and wanted is not None:
        raise typer.BadParameter("--remove cannot be combined with a new schedule")
    settings = settings_of_here()
    if allow_differences:
        with registry_of(settings) as registry:
            registry.pipeline(pipeline)
            resolve_queries(registry.pipelines(), pipeline, allow_differences)
    changed = (remove or wanted is not None) and execute(schedule_backfill(pipeline, wanted), settings).changed
    with registry_of(settings) as registry:
        found, warnings = current_schedule(settings, registry, pipeline)
        if found is not None:
            warnings += (f"For now, {each}." for each in function_warnings(registry, pipeline))
    dagster = reload_dagster(settings) if changed else ""
    if json:
        shown = None if found is None else found.to_json()
        answer({"pipeline": pipeline, "changed": changed, "backfill_schedule": shown, "warnings": warnings})
        return
    if found is None:
        say(f"Pipeline {pipeline} has no backfill schedule.")
    show_schedule(found, warnings)
    if dagster:
        say(f"Dagster {dagster}")


def from_options(
    cron: str | None,
    lookback: str | None,
    timezone: str | None,
    queries: list[str] | None,
    *,
    prefix: str,
    current_tables: bool = False,
    allow_differences: list[str] | None = None,
) -> BackfillSchedule | None:
    """The schedule that the options describe; None if none is given. Raises `InvalidInput`, `typer.BadParameter`."""
    from pipelines.metastore.schedules import parse_schedule

    if cron is None and lookback is None and timezone is None and not (queries or current_tables or allow_differences):
        return None
    if cron is None or lookback is None:
        raise typer.BadParameter(f"a backfill schedule needs both {prefix}cron and {prefix}lookback")
    zone = "UTC" if timezone is None else timezone
    return parse_schedule(
        cron, lookback, zone, queries or (), current_tables=current_tables, allow_differences=allow_differences or ()
    )


def current_schedule(
    settings: Settings, registry: Registry, pipeline: str
) -> tuple[BackfillSchedule | None, list[str]]:
    """The pipeline's schedule, and the warnings about any that affects it. Raises `InvalidInput` if it is unknown."""
    from ops.actions.backfill import plans_of
    from ops.actions.backfill_readers import reader_warnings
    from ops.actions.schedule_warnings import schedule_warnings
    from pipelines.metastore.embedded import stored_schedule

    queries = list(plans_of(registry.pipeline(pipeline)).values())
    found = stored_schedule(registry, pipeline)
    own = [] if found is None else schedule_warnings(found, queries, settings, pipeline)
    return found, [*own, *reader_warnings(registry, pipeline, settings)]


def show_schedule(found: BackfillSchedule | None, warnings: list[str]) -> None:
    """Print a pipeline's backfill schedule, if it has one, and then the warnings."""
    if found is not None:
        say(f"Backfill schedule: {found.describe()}.")
    for warning in warnings:
        say(f"Warning: {warning}")


def reload_dagster(settings: Settings) -> str:
    """Make the local stack's Dagster reload its definitions; returns what to report, empty if it is not running."""
    from ops.actions.dagster_reload import reload_local_dagster

    with progress("Updating Dagster") as on_progress:
        return reload_local_dagster(settings, on_progress).text
