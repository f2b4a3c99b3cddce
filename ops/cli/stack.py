"""`up`, `status`, `down`: manage the local stack and the pipelines in its home directory."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ops import __version__
from ops.cli.context import configured, settings_of_here
from ops.cli.dead_letter_counts import letters_text, reasons_by_pipeline
from ops.cli.lag_output import show_query_lags
from ops.cli.options import Json
from ops.local_stack.start import stack_of, start_stack
from ops.local_stack.stop import stop_everything
from ops.machine.registry import has_registry, registry_of
from ops.terminal.output import answer, duration, progress, say, table

if TYPE_CHECKING:
    from infra.stack import StackStatus
    from ops.drivers.control import PipelineStatus
    from ops.observability.verdict import Verdict
    from pipelines.config.settings import Settings


def register(app: typer.Typer) -> None:
    """Add the `up`, `status` and `down` commands to the CLI."""
    app.command(
        epilog="[bold]rollforward up[/] starts only the processes that are not running. If bootstrap_servers "
        "is set, it uses your Kafka and starts no broker or S3 server."
    )(up)
    app.command(epilog="[bold]rollforward status --json | jq .pipelines[/]")(status)
    app.command(
        epilog="[bold]rollforward down[/] keeps the data for the next [bold]rollforward up[/]. "
        "[bold]rollforward down --wipe[/] deletes it."
    )(down)


def up(
    fetch_monitoring: Annotated[
        bool,
        typer.Option(
            "--fetch-monitoring", help="Download Prometheus and Alertmanager with apt for this user; needs no root."
        ),
    ] = False,
    schema_registry: Annotated[
        bool,
        typer.Option(
            "--schema-registry", help="Also start a Schema Registry. From then on, every `up` in this home starts it."
        ),
    ] = False,
    no_dagster: Annotated[
        bool,
        typer.Option(
            "--no-dagster", help="Leave Dagster out, to use your own. The stack still starts and recovers pipelines."
        ),
    ] = False,
    json: Json = False,
) -> None:
    """Start the local stack: Kafka, an S3 server, Dagster and the HTTP API.

    It returns when they answer. Prometheus and Alertmanager are started too, if they are installed. After the first
    `up` of an installation, a background process compiles code for about a minute, so that later drivers start faster.
    """
    from ops.machine import warm_up
    from pipelines.config.api_token import api_token

    settings = configured()
    warm_up.in_background(settings)
    with progress("Starting the local stack") as on_progress:
        if fetch_monitoring:
            from infra import tools

            tools.fetch(stack_of(settings).cache, on_progress)
        now = start_stack(
            settings, on_progress, schema_registry=schema_registry, api=True, watcher=True, dagster=not no_dagster
        )
    if json:
        answer(now.to_json())
        return
    say(f"Kafka    {now.bootstrap_servers or settings.bootstrap_servers}")
    if now.s3_endpoint:
        say(f"S3       {now.s3_endpoint}")
    if now.schema_registry_url:
        say(f"Schemas  {now.schema_registry_url}")
    if now.dagster_url:
        remark = " (started earlier; `rollforward down` stops it)" if no_dagster else ""
        say(f"Dagster  {now.dagster_url}{remark}")
    say(f"API      {now.api_url} (token in {api_token(settings)[1]})")
    if now.prometheus_url:
        say(f"Alerts   {now.prometheus_url} (Prometheus), {now.alertmanager_url} (Alertmanager)")
    else:
        say("Alerts   off: Prometheus is not installed. To get it: rollforward up --fetch-monitoring")
    say("Next: rollforward deploy FILE --pipeline NAME")


def status(
    only: Annotated[str | None, typer.Argument(metavar="[PIPELINE]", help="Show only this pipeline.")] = None,
    json: Json = False,
) -> None:
    """Show the state of every pipeline, and of the local stack's processes if there is one.

    The records column is the number of input records read, summed over the pipeline's queries. The lag is the age of
    the oldest unread record. If a pipeline needs attention, its note gives the cause.

    Notes below the tables estimate the recovery from a lost disk, count dead letters by reason, name an unfinished
    rescale or import, and suggest more tasks where too few limit throughput.
    """
    settings = settings_of_here()
    if only is not None:
        with registry_of(settings) as registry:
            registry.pipeline(only)
    stack = stack_of(settings).status()
    pipelines, agent, rescales = pipeline_statuses(settings), _agent_status(settings), _rescales(settings, only)
    verdicts = _verdicts(settings, only)
    # A pipeline may have been dropped in between.
    pipelines = [each for each in pipelines if each.pipeline in verdicts]
    letters = reasons_by_pipeline(settings, pipelines)
    if json:
        kafka = stack.bootstrap_servers or settings.bootstrap_servers or None
        shown = [{**each.to_json(), **rescales.get(each.pipeline, {})} for each in pipelines]
        recoveries = _recoveries(settings, verdicts)
        for fields in shown:
            reasons = letters.get(fields["pipeline"])
            fields["dead_letters"] = None if reasons is None else sum(reasons.values())
            fields["dead_letter_reasons"] = reasons or {}
            verdict = verdicts[fields["pipeline"]]
            fields |= {**verdict.lag.to_json(), "verdict": verdict.to_json()}
            fields["recovery"] = recoveries[verdict.pipeline]
        found = {"version": __version__, "stack": stack.to_json(), "bootstrap_servers": kafka, "pipelines": shown}
        answer({**found, "agent": agent} if agent else found)
        return
    if agent:
        _show_agents(agent)
    if settings.bootstrap_servers and not stack.bootstrap_servers:
        say(f"External Kafka: {settings.bootstrap_servers}\n")
    has_stack = not settings.bootstrap_servers or any(component.state != "stopped" for component in stack.components)
    if has_stack and only is None:
        _show_stack(stack)
    if pipelines:
        table(
            ("pipeline", "desired", "state", "pid", "heartbeat", "records", "lag", "newest batches", "note"),
            [_pipeline_row(pipeline, verdicts[pipeline.pipeline]) for pipeline in pipelines],
        )
        _show_standbys(pipelines)
        show_query_lags(verdicts, letters)
        _show_queries(pipelines, verdicts)
        if estimates := [f"{name}: {verdict.recovery}" for name, verdict in verdicts.items() if verdict.recovery]:
            say("\n" + "\n".join(estimates))
        for name, reasons in letters.items():
            if reasons:
                say(f"\n{name}: {letters_text(name, sum(reasons.values()), reasons)}")
        for name, fields in rescales.items():
            for each in filter(None, fields.values()):
                say(f"\n{name}: {each['text']}")
    elif stack.bootstrap_servers or settings.bootstrap_servers:
        say("No pipeline is deployed: rollforward deploy FILE --pipeline NAME")


def _show_queries(pipelines: list[PipelineStatus], verdicts: dict[str, Verdict]) -> None:
    queries = [(pipeline.pipeline, query) for pipeline in pipelines for query in pipeline.queries]
    if not queries:
        return
    fields = ("query", "engine", "state", "sink", "guarantee", "steps", "repeated_writes")
    say()
    table(
        ("pipeline", "query", "runs on", "state", "sink", "guarantee", "steps", "repeated writes"),
        [(name, *(query[field] for field in fields)) for name, query in queries],
    )
    for name, query in queries:
        # The verdict names it only if nothing is more urgent.
        if query["difference"] and query["difference"] not in verdicts[name].cause:
            say(f"\n{name}: {query['difference']}")


def _show_stack(stack: StackStatus) -> None:
    table(
        ("process", "state", "address", "pid", "up for"),
        [(c.name, c.state, c.address, c.pid and str(c.pid), duration(c.uptime_s)) for c in stack.components],
    )
    if not any(component.state == "running" for component in stack.components):
        say("\nThe local stack is not running. Start it with: rollforward up")
    say()


def _show_standbys(pipelines: list[PipelineStatus]) -> None:
    from ops.drivers.driver_status import standbys_text

    if rows := [(each.pipeline, standbys_text(each.standbys)) for each in pipelines if each.standbys]:
        say()
        table(("pipeline", "standbys"), rows)


def _verdicts(settings: Settings, only: str | None) -> dict[str, Verdict]:
    if not has_registry(settings):
        return {}
    from contextlib import closing

    from ops.observability.verdict import verdicts
    from pipelines.metastore.registry import Registry

    with closing(Registry(settings.metastore)) as registry:
        return verdicts(settings, registry, None if only is None else [only])


def _recoveries(settings: Settings, verdicts: dict[str, Verdict]) -> dict[str, dict[str, Any]]:
    if not verdicts:
        return {}
    from contextlib import closing

    from ops.drivers.recovery_status import recovery_json
    from pipelines.metastore.registry import Registry

    wanted_s = settings.recovery_time_s
    with closing(Registry(settings.metastore)) as registry:
        return {name: recovery_json(registry, each.driver, wanted_s=wanted_s) for name, each in verdicts.items()}


def _rescales(settings: Settings, only: str | None) -> dict[str, dict[str, Any]]:
    """By pipeline, the JSON fields of an unfinished rescale or import, and of the advice to rescale."""
    if not has_registry(settings):
        return {}
    from contextlib import closing

    from ops.rescaling.advice import suggest_rescale
    from ops.rescaling.pending import pending_change
    from pipelines.metastore.registry import Registry

    found = {}
    with closing(Registry(settings.metastore)) as registry:
        for row in registry.pipelines() if only is None else [registry.pipeline(only)]:
            both = {
                "pending_change": pending_change(row),
                "suggested_rescale": suggest_rescale(settings, registry, row),
            }
            found[row.name] = {field: each and each.to_json() for field, each in both.items()}
    return found


def _agent_status(settings: Settings) -> dict[str, Any]:
    if not settings.agent:
        return {}
    from contextlib import closing

    from ops.mailbox.group import read_group
    from pipelines.metastore.registry import Registry

    with closing(Registry(settings.metastore)) as registry:
        return read_group(registry, settings.agent).to_json()


def _show_agents(group: dict[str, Any]) -> None:
    members = group["members"]
    if group["problem"]:
        say(f"No driver can be started: {group['problem']}.\n")
    elif len(members) == 1:
        say(f"Agent {members[0]['name']} is running.\n")
    for member in members:
        for job, cause in member["maintenance_errors"].items():
            say(f"{job} has failed on agent {member['name']}: {cause}\n")
    if len(members) > 1:
        table(
            ("agent", "host", "running pipelines", "state"),
            [(m["name"], m["host"], ", ".join(m["pipelines"]), m["problem"] or "running") for m in members],
        )
        say()


def _pipeline_row(pipeline: PipelineStatus, verdict: Verdict) -> tuple[object, ...]:
    batches = ", ".join(f"{query} {batch}" for query, batch in pipeline.newest_batches.items())
    age = f"{duration(pipeline.heartbeat_age_s)} ago" if pipeline.alive else None
    note = verdict.cause if verdict.health != "ok" else pipeline.spark_url and f"Spark: {pipeline.spark_url}"
    pid = pipeline.pid and str(pipeline.pid)
    return (
        *(pipeline.pipeline, pipeline.desired, verdict.headline.lower(), pid, age),
        *(pipeline.records, verdict.lag_text, batches, note),
    )


def pipeline_statuses(settings: Settings) -> list[PipelineStatus]:
    """The status of every deployed pipeline. If nothing was ever deployed, no database is created."""
    if not has_registry(settings):
        return []
    from ops.drivers import control

    with registry_of(settings) as registry:
        return [control.status(registry, row.name) for row in registry.pipelines()]


def down(
    wipe: Annotated[bool, typer.Option("--wipe", help="Also delete the topics, stores and run history.")] = False,
    json: Json = False,
) -> None:
    """Stop the pipelines on this machine, then the local stack.

    If the metastore is unreachable, a foreground `rollforward run` is not stopped.
    """
    settings = settings_of_here()
    with progress("Stopping") as on_progress:
        stopped = stop_everything(settings, on_progress, wipe=wipe)
    if json:
        answer(stopped)
        return
    for name in stopped["stopped_pipelines"]:
        say(f"pipeline {name} stopped")
    say(f"Everything is stopped. {_data_text(settings.home, wipe=wipe)}")


def _data_text(home: Path, *, wipe: bool) -> str:
    if not wipe:
        return f"The data stays in {home}."
    from infra.stack import what_is_left

    left = what_is_left(home)
    return (
        f"The stack's data is deleted. Left in {home}, which was not empty before: {left}"
        if left
        else f"{home} is deleted."
    )
