"""The part of `deploy` that is for PySpark scripts: its options and its report."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ops.cli import deploy_changes, schedule
from ops.cli.context import settings_of_here
from ops.machine.registry import registry_of
from ops.terminal.output import note, say, table
from pipelines.scripts.deployment.notices import merged, starts
from statestore.runtime.logs import only_warnings

if TYPE_CHECKING:
    from ops.cli.deploy_wait import Switch
    from ops.undo.outlook import Outlook
    from pipelines.config.settings import Settings
    from pipelines.metastore.schedules import BackfillSchedule
    from pipelines.plan.backfills import BackfillPlan
    from pipelines.plan.replacement import QueryChange
    from pipelines.scripts.deployment.definition import Inspection, QueryRecord, Request

# These take seconds to load, and so are loaded while the script is checked.
_NEEDED_AFTERWARDS = ("ops.actions.backfill", "ops.actions.earliest", "ops.undo.outlook")


class Guarantee(StrEnum):
    """The delivery guarantees that `deploy --require` accepts."""

    EXACTLY_ONCE = "exactly-once"


class Start(StrEnum):
    """The starting positions that `deploy --start-from` accepts for a script's input."""

    STATE = "state"
    EARLIEST = "earliest"
    CHECKPOINT = "checkpoint"
    LATEST = "latest"


class ErrorChoice(StrEnum):
    """What `deploy --on-error` accepts."""

    BAD_RECORD = "bad-record"
    DEAD_LETTER = "dead-letter"
    STOP = "stop"


Arguments = Annotated[
    list[str] | None, typer.Argument(metavar="[-- ARGUMENTS]", show_default=False, help="The script's arguments.")
]
PyFiles = Annotated[
    list[str] | None,
    typer.Option(
        "--py-files", metavar="FILES", help="Comma-separated .py, .zip, .egg or .whl files for the script to import."
    ),
]
Files = Annotated[
    list[str] | None,
    typer.Option("--files", metavar="FILES", help="Comma-separated files or folders to store with the script."),
]
Variables = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME[=VALUE]",
        help="An environment variable for the script. Those that it is seen to read are taken from this shell anyway.",
    ),
]
Verbose = Annotated[
    bool, typer.Option("--verbose", "-v", help="Print all that is known of each query of a script, and every notice.")
]
Require = Annotated[Guarantee | None, typer.Option(help="Reject a script whose sinks have a weaker guarantee.")]
StartFrom = Annotated[
    Start | None,
    typer.Option(help="Where a stateful query with a Spark checkpoint starts. `state` imports Spark's state."),
]
Deterministic = Annotated[
    bool,
    typer.Option(
        "--deterministic",
        help="Declare that the script's UDFs and static tables give the same result on a retry. This saves a stage.",
    ),
]
OnError = Annotated[
    ErrorChoice | None,
    typer.Option(
        help="What an error on a record does in this revision of a script. With `bad-record`, the default, only BadRecord "
        "makes a dead letter, and other errors stop the query. With `dead-letter` all do, and with `stop` none.",
    ),
]
Idempotent = Annotated[
    list[str] | None,
    typer.Option(
        metavar="QUERY[=KEY,...]",
        help="Declare that the query's foreachBatch function upserts, so that backfills and rewinds call it again. "
        "With the columns of its key, it gets only each key's last row.",
    ),
]
Writes = Annotated[
    list[str] | None,
    typer.Option(
        metavar="QUERY=TABLE[,TABLE]",
        help="Declare that the query's foreachBatch function writes only these Delta tables and folders, and only through Spark. "
        "A rewind then restores them.",
    ),
]
Reads = Annotated[
    list[str] | None,
    typer.Option(
        metavar="QUERY=TABLE[,TABLE]",
        help="Declare the other tables that the query's foreachBatch function looks up. They count as static joins.",
    ),
]
BackfillInto = Annotated[
    list[str] | None,
    typer.Option(
        metavar="QUERY=DESTINATION", help="Store a destination for a query's backfills, so that they can be scheduled."
    ),
]
TimeColumns = Annotated[
    list[str] | None,
    typer.Option(
        "--time-column",
        metavar="[QUERY=]COLUMN",
        help="The column of a script's result that a backfill's range applies to. Repeat it for several queries.",
    ),
]


def request_of(
    pipeline: str,
    file: str | None,
    arguments: list[str] | None,
    env: list[str] | None,
    require: Guarantee | None,
    start_from: Start | None,
    deterministic: bool,
    time_columns: list[str] | None = None,
) -> Request:
    """Build the deploy request from the options. Raises `typer.BadParameter`."""
    from pipelines.scripts.deployment.definition import Request

    variables = {}
    for name, has_value, value in (each.partition("=") for each in env or ()):
        if not name or not (has_value or name in os.environ):
            raise typer.BadParameter(f"the variable `{name}` is not set; write NAME=VALUE", param_hint="--env")
        variables[name] = value if has_value else os.environ[name]
    return Request(
        pipeline,
        Path(file or "").resolve(),
        tuple(arguments or ()),
        variables=variables,
        require=str(require or ""),
        start_from=str(start_from or ""),
        deterministic=deterministic,
        time_columns=tuple(time_columns or ()),
    )


def deploy(
    request: Request,
    *,
    switch: Switch,
    json: bool,
    dry_run: bool = False,
    backfill: BackfillSchedule | None = None,
    verbose: bool = False,
) -> None:
    """Deploy the script and report how each of its queries will run."""
    from ops.actions.replace import require_replaceable
    from ops.scripts.deploy import deploy_script, dry_run_script
    from pipelines.scripts.deployment import shared_variables

    settings, pipeline = settings_of_here(), request.pipeline
    with registry_of(settings) as registry:
        if dry_run:
            found, changes = dry_run_script(request, settings, registry, needs=_NEEDED_AFTERWARDS)
            from ops.undo.outlook import script_outlooks

            undo = script_outlooks(settings, registry, pipeline, found, registry.find(pipeline))
            _show_dry_run(settings, pipeline, found, changes, undo, json=json)
            require_replaceable(settings, registry, pipeline, changes, request.allow_differences)
            return
        before = registry.find(pipeline)
        with only_warnings():
            done = deploy_script(
                request,
                settings,
                registry,
                lambda step, detail: note(f"{step}: {detail}"),
                backfill=backfill,
                needs=_NEEDED_AFTERWARDS,
            )
        from ops.actions.backfill import plans_of
        from ops.actions.earliest import check_start
        from ops.undo.outlook import script_outlooks

        if before is None:
            check_start(done.row, settings, registry)
        switch.begin(settings, registry, before, done.row, replaces=request.replaces)
        scheduled, warnings = schedule.current_schedule(settings, registry, pipeline)
        assert done.inspection is not None
        undo = script_outlooks(settings, registry, pipeline, done.inspection, before)
    script, dagster = done.script, schedule.reload_dagster(settings) if done.changed else ""
    plans = plans_of(done.row)
    if json:
        shown = script.to_json()
        queries = [{"query": query.pop("name"), **query} for query in shown.pop("queries")]
        queries = [
            {**query, "steps": done.evaluation.get(query["query"]), "backfill": plans[query["query"]].to_json()}
            | {"export": _export_json(done.export_obstacles.get(query["query"]))}
            | {"undo": undo[query["query"]].to_json() if query["query"] in undo else None}
            for query in queries
        ]
        about: dict[str, object] = {
            "queries": queries,
            "script": shown,
            "imported": [asdict(each) for each in done.imported],
            "warnings": [*done.notices, *warnings],
            "dagster": dagster or None,
        }
        about["backfill_schedule"] = None if scheduled is None else scheduled.to_json()
        version = {"revision": done.row.revision, "changes": [each.to_json() for each in done.changes]}
        switch.end(settings, {"pipeline": pipeline, "changed": done.changed, **about, **version})
        return
    if before is not None and request.replaces and done.row.revision != before.revision:
        say(f"Pipeline {pipeline} is replaced by revision {done.row.revision}.")
        deploy_changes.show_changes(done.changes)
    else:
        say(f"Pipeline {pipeline} {'is deployed' if done.changed else 'was deployed before, nothing changed'}.")
    if verbose:
        say(f"Stored: {', '.join(script.files[:8])}{', ...' if script.files[8:] else ''} (code {script.code[:12]})")
    if verbose and script.time_zone:
        say(f"Time zone, unless the script sets one: {script.time_zone}")
    if script.variables:
        where = "encrypted in the snapshot storage" if shared_variables.is_enabled(settings) else "on this machine only"
        say(f"Variables, saved {where}: {', '.join(script.variables)}")
    if verbose:
        for query in script.queries:
            steps, obstacle = done.evaluation.get(query.name, ""), done.export_obstacles.get(query.name)
            say("\n" + describe(query, steps, plans[query.name].describe(), obstacle, undo.get(query.name)))
    else:
        say()
        _show_queries(script.queries, plans, starts(done.notices), undo)
    say()
    if not verbose:
        deploy_changes.show_undo_limits(undo)
    for each in done.imported:
        entries = "1 entry" if each.entries == 1 else f"{each.entries:,} entries"
        say(f"Imported {entries} into {each.query}, which continues after Spark's batch {each.batch}.")
    for notice in done.notices if verbose else merged(done.notices):
        say(f"Notice: {notice}.")
    if not verbose and (names := ", ".join(name for name, plan in plans.items() if "--idempotent" in plan.hint)):
        say(f"If the foreachBatch function of {names} upserts, --idempotent QUERY=KEY lets backfills call it.")
    schedule.show_schedule(scheduled, warnings)
    if dagster:
        say(f"Dagster {dagster}")
    if done.row.desired != "running":
        say(f"Next: rollforward start {pipeline}")
    switch.end(settings)


def _show_queries(
    queries: Sequence[QueryRecord],
    plans: Mapping[str, BackfillPlan],
    start: Mapping[str, str],
    undo: Mapping[str, Outlook],
) -> None:
    columns = {
        "query": [query.name for query in queries],
        "runs on": [query.engine.capitalize() for query in queries],
        "starts from": [start.get(query.name, "") for query in queries],
        "sink": [query.locations[0] if query.locations else query.sink for query in queries],
        "guarantee": [query.guarantee for query in queries],
        "backfill": [_backfill_cell(plans[query.name]) for query in queries],
        "undo": [undo[query.name].cell if query.name in undo else "" for query in queries],
    }
    shown = {header: cells for header, cells in columns.items() if any(cells)}
    table(list(shown), zip(*shown.values(), strict=True))


def _backfill_cell(plan: BackfillPlan) -> str:
    return f"{plan.action}, by {plan.time_column}" if plan.is_schedulable and plan.time_column else plan.action


def _show_dry_run(
    settings: Settings,
    pipeline: str,
    found: Inspection,
    changes: list[QueryChange],
    undo: Mapping[str, Outlook],
    *,
    json: bool,
) -> None:
    queries = [{"query": query.pop("name"), **query} for query in found.script.to_json()["queries"]]
    queries = [{**query, "steps": found.evaluation.get(query["query"])} for query in queries]
    queries = [{**query, "export": _export_json(found.export_obstacles.get(query["query"]))} for query in queries]
    queries = [{**query, "undo": undo[query["query"]].to_json()} for query in queries]
    notices = list(dict.fromkeys(found.notices))
    if not json:
        for query in found.script.queries:
            steps = found.evaluation.get(query.name, "all in Spark")
            obstacle = found.export_obstacles.get(query.name)
            say(describe(query, steps, export_obstacle=obstacle, undo=undo[query.name]) + "\n")
        for notice in notices:
            say(f"Notice: {notice}.")
    deploy_changes.show_dry_run(
        settings, pipeline, changes, json=json, remains=found.remains, queries=queries, warnings=notices
    )


def _export_json(obstacle: str | None) -> dict[str, object] | None:
    return None if obstacle is None else {"possible": not obstacle, "reason": obstacle}


def describe(
    query: QueryRecord,
    steps: str = "",
    backfill: str = "",
    export_obstacle: str | None = None,
    undo: Outlook | None = None,
) -> str:
    """Format the deploy report of a PySpark query: where it and its `steps` run, its state, sink, guarantee and backfill.

    For a query on the engine, `export_obstacle` is why it cannot be exported to Spark, or empty.
    """
    lines = {"runs on": query.runs_on, "state": query.state, "sink": query.sink, "guarantee": query.guarantees}
    lines |= {label: text for label, text in (("steps", steps), ("backfill", backfill)) if text}
    if undo is not None:
        lines["undo"] = undo.describe()
    if export_obstacle is not None:
        lines["export"] = (
            f"not to Spark, because {export_obstacle}" if export_obstacle else "to Spark, with export-state"
        )
    return "\n".join([f"Query {query.name}", *(f"  {label:<11}{text}" for label, text in lines.items())])
