"""`deploy`: register a PySpark script or a SQL file as a pipeline."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ops.cli import deploy_changes, deploy_preview, deploy_script, deploy_wait, launch_line, schedule
from ops.cli.context import settings_of_here
from ops.cli.options import Json
from ops.machine.registry import registry_of
from ops.terminal.output import say, table

if TYPE_CHECKING:
    from ops.undo.outlook import Outlook


def register(app: typer.Typer) -> None:
    """Add the `deploy` command to the CLI."""
    app.command(
        cls=launch_line.SubmitCommand,
        epilog="[bold]rollforward deploy -p orders --conf spark.sql.ansi.enabled=false job.py -- config.yaml[/]\n\n"
        "[bold]rollforward deploy silver.py -p silver --replace --preview --downstream --call gold.revenue[/]\n\n"
        "[bold]rollforward deploy -p orders -m shop.main --env PYTHONPATH=src[/]\n\n"
        "[bold]rollforward deploy pipelines/examples/flights.sql --pipeline flights[/]\n\n"
        "[bold]rollforward deploy shop.sql -p shop --backfill-cron '0 2 * * *' --backfill-lookback 3d[/]\n\n"
        f"Deploying a script runs its code, until it waits for a query. {launch_line.HELP}\n\n"
        "Deploying the same code again is safe, and changes only the backfill schedule if you give one. "
        "Different code needs --replace, or a new pipeline name.",
    )(deploy)


def deploy(
    ctx: typer.Context,
    pipeline: Annotated[
        str, typer.Option("--pipeline", "-p", help="Pipeline name, from a-z, 0-9 and _. It prefixes the topic names.")
    ],
    file: Annotated[
        str | None,
        typer.Argument(
            metavar="FILE", help="A PySpark script (.py), an installed console script, or SQL statements in UTF-8."
        ),
    ] = None,
    module: launch_line.Module = None,
    json: Json = False,
    verbose: deploy_script.Verbose = False,
    cron: Annotated[str | None, typer.Option("--backfill-cron", metavar="CRON", help=schedule.CRON_HELP)] = None,
    lookback: Annotated[
        str | None, typer.Option("--backfill-lookback", metavar="DURATION", help=schedule.LOOKBACK_HELP)
    ] = None,
    timezone: Annotated[
        str | None, typer.Option("--backfill-timezone", metavar="ZONE", help=schedule.TIMEZONE_HELP)
    ] = None,
    tables: Annotated[
        list[str] | None, typer.Option("--backfill-query", metavar="TABLE", help=schedule.QUERY_HELP)
    ] = None,
    current_tables: Annotated[
        bool, typer.Option("--backfill-current-tables", help=schedule.CURRENT_TABLES_HELP)
    ] = False,
    backfill_differences: Annotated[
        list[str] | None,
        typer.Option("--backfill-allow-differences", metavar="[PIPELINE.]QUERY", help=schedule.ALLOW_DIFFERENCES_HELP),
    ] = None,
    arguments: deploy_script.Arguments = None,
    _py_files: deploy_script.PyFiles = None,
    _files: deploy_script.Files = None,
    env: deploy_script.Variables = None,
    require: deploy_script.Require = None,
    start_from: deploy_script.StartFrom = None,
    deterministic: deploy_script.Deterministic = False,
    on_error: deploy_script.OnError = None,
    time_columns: deploy_script.TimeColumns = None,
    idempotent: deploy_script.Idempotent = None,
    backfill_into: deploy_script.BackfillInto = None,
    replace: deploy_changes.Replace = False,
    keep_undelivered: deploy_changes.KeepUndelivered = False,
    start_fresh: deploy_changes.StartFresh = None,
    allow_differences: deploy_changes.AllowDifferences = None,
    dry_run: deploy_changes.DryRun = False,
    preview: deploy_preview.Preview = False,
    downstream: deploy_preview.Downstream = False,
    calls: deploy_preview.Calls = None,
    since: deploy_preview.Since = None,
    writes: deploy_script.Writes = None,
    reads: deploy_script.Reads = None,
    wait: deploy_wait.Wait = False,
    wait_timeout: deploy_wait.Timeout = deploy_wait.TIMEOUT_S,
) -> None:
    """Check a PySpark script or a SQL file, create its topics, and register it as a pipeline."""
    from pipelines.backfill.scripts.declarations import with_declarations
    from pipelines.scripts.deployment.declared_tables import with_tables

    if start_fresh and not (replace or dry_run):
        raise typer.BadParameter("--start-fresh needs --replace")
    if wait and dry_run:
        raise typer.BadParameter("--wait cannot be combined with --dry-run")
    if (downstream or calls or since is not None) and not preview:
        raise typer.BadParameter("--downstream, --call and --since need --preview")
    if preview and (dry_run or not replace):
        raise typer.BadParameter("--preview needs --replace, and cannot be combined with --dry-run")
    switch = deploy_wait.Switch(wait_timeout if wait else None)
    backfill = schedule.from_options(
        cron,
        lookback,
        timezone,
        tables,
        prefix="--backfill-",
        current_tables=current_tables,
        allow_differences=backfill_differences,
    )
    accepted = tuple(allow_differences or ())
    if file is None or not launch_line.is_sql(file, module):
        given = deploy_script.request_of(
            pipeline, file, arguments, env, require, start_from, deterministic, time_columns
        )
        request = dataclasses.replace(
            launch_line.launched(given, ctx, file, module),
            replaces=replace,
            keeps_undelivered=keep_undelivered,
            start_fresh=tuple(start_fresh or ()),
            allow_differences=accepted,
            on_error=str(on_error or given.on_error),
        )
        request = with_tables(with_declarations(request, idempotent, backfill_into), writes, reads)
        if preview:
            deploy_preview.preview(ctx, request, downstream=downstream, calls=calls, since=since, json=json)
        else:
            deploy_script.deploy(request, switch=switch, json=json, dry_run=dry_run, backfill=backfill, verbose=verbose)
        return
    if preview:
        raise typer.BadParameter("--preview needs a .py file; --dry-run shows what becomes of SQL queries")
    # `--require` is allowed, because every SQL pipeline is exactly-once.
    if any((arguments, launch_line.submit_words(ctx), env, start_from, deterministic, time_columns)):
        raise typer.BadParameter(
            "arguments, options of spark-submit, --env, --start-from, --deterministic and --time-column need a .py file"
        )
    if start_fresh:
        raise typer.BadParameter("--start-fresh needs a .py file; give a SQL query a new name instead")
    if on_error:
        raise typer.BadParameter("--on-error needs a .py file; give a SQL query ON_ERROR in its WITH clause instead")
    if idempotent or backfill_into or writes or reads:
        raise typer.BadParameter("--writes, --reads, --idempotent and --backfill-into need a .py file")
    # A script starts sooner without these.
    from ops.actions.backfill import plans_of
    from ops.actions.earliest import check_start
    from ops.actions.git_commit import commit_of
    from ops.actions.replace import require_replaceable, sql_file_changes
    from ops.undo.outlook import sql_outlooks
    from pipelines.config.textfiles import read_text
    from pipelines.metastore.deploy import deployed_stages
    from pipelines.metastore.embedded import deploy as deploy_pipeline
    from pipelines.metastore.source_schemas import pipeline_warnings
    from pipelines.metastore.timing_warnings import deploy_warnings
    from pipelines.plan.replacement import QueryChange
    from pipelines.plan.sink import sink_plan
    from pipelines.plan.sql_plan import result_query, sql_plan_of
    from pipelines.sql.planner.pipeline import notices_of

    sql = read_text(Path(file))
    settings = settings_of_here()
    with registry_of(settings) as registry:
        changes: list[QueryChange] = []
        if replace or dry_run:
            changes = sql_file_changes(settings, registry, pipeline, sql)
        if dry_run:
            deploy_changes.show_dry_run(settings, pipeline, changes, json=json)
            require_replaceable(settings, registry, pipeline, changes, accepted)
            return
        before = registry.find(pipeline)
        row, changed = deploy_pipeline(
            sql,
            pipeline,
            settings,
            registry,
            backfill=backfill,
            replaces=replace,
            allow_differences=accepted,
            git=commit_of(Path(file)),
        )
        if before is None:
            check_start(row, settings, registry)
        switch.begin(settings, registry, before, row, replaces=replace)
        scheduled, warnings = schedule.current_schedule(settings, registry, pipeline)
        warnings = [*deploy_warnings(row, registry), *warnings]
        undo = sql_outlooks(settings, registry, row)
    warnings = [*notices_of(sql), *pipeline_warnings(sql, row.sql, settings), *warnings]
    backfills = plans_of(row)
    queries = [
        {
            "query": query.name,
            "source": ", ".join(sql_plan.topics),
            "output_topic": query.output_topic,
            "store": query.store,
            "tasks": query.tasks,
            "backfill": backfills[query.name].to_json(),
            "undo": undo[query.name].to_json(),
        }
        for deployed in deployed_stages(row)
        if (query := result_query(deployed.stage)) and (sql_plan := sql_plan_of(deployed.stage))
    ]
    sinks = [
        {"query": deployed.stage.name, "source": plan.source.topic, "sink": plan.sink, "table": plan.table}
        for deployed in deployed_stages(row)
        if (plan := sink_plan(deployed.stage))
    ]
    dagster = schedule.reload_dagster(settings) if changed else ""
    if json:
        version = {"revision": row.revision, "changes": [each.to_json() for each in changes]}
        shown = {"backfill_schedule": None if scheduled is None else scheduled.to_json(), "warnings": warnings}
        switch.end(
            settings,
            {
                "pipeline": pipeline,
                "changed": changed,
                "queries": queries,
                **({"sinks": sinks} if sinks else {}),
                "dagster": dagster or None,
                **shown,
                **version,
            },
        )
        return
    if before is not None and row.revision != before.revision:
        say(f"Pipeline {pipeline} is replaced by revision {row.revision}.")
        deploy_changes.show_changes(changes)
    else:
        _show(pipeline, queries, undo, changed=changed, new=before is None)
        if sinks:
            table(("query", "reads topic", "writes to sink", "table"), [tuple(each.values()) for each in sinks])
    deploy_changes.show_undo_limits(undo)
    for each in backfills.values():
        say(f"Backfill of {each.name}: {each.describe()}.")
    schedule.show_schedule(scheduled, warnings)
    if dagster:
        say(f"Dagster {dagster}")
    if row.desired != "running":
        say(f"Next: rollforward start {pipeline}")
    switch.end(settings)


def _show(
    pipeline: str, queries: list[dict[str, Any]], undo: Mapping[str, Outlook], *, changed: bool, new: bool
) -> None:
    if changed and new:
        say(f"Pipeline {pipeline} is deployed.")
    else:
        say(f"Pipeline {pipeline} was deployed before, {'its backfill schedule' if changed else 'nothing'} changed.")
    table(
        ("query and store", "reads topic", "writes topic", "tasks", "undo"),
        [(q["query"], q["source"], q["output_topic"], q["tasks"], undo[q["query"]].cell) for q in queries],
    )
