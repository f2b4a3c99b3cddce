"""`up`, `status`, `down`: manage the local stack and the pipelines in its home directory."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ops.cli.context import (
    API_COMMAND,
    DAGSTER_MODULE,
    configured,
    dagster_yaml,
    has_registry,
    registry_of,
    settings_of_here,
    stack_environment,
    stack_of,
)
from ops.cli.options import Json
from ops.terminal.output import answer, duration, progress, say, table

if TYPE_CHECKING:
    from infra.monitoring import Monitored
    from infra.stack import StackStatus
    from ops.drivers.control import PipelineStatus
    from ops.machine.environment import Progress
    from pipelines.config.settings import Settings
    from pipelines.metastore.registry import Registry


def register(app: typer.Typer) -> None:
    """Add the commands."""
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
    json: Json = False,
) -> None:
    """Start the local stack: Kafka, an S3 server, Dagster, the HTTP API and, if installed, Prometheus and Alertmanager."""
    settings = configured()
    with progress("Starting the local stack") as tell:
        if fetch_monitoring:
            from infra import tools

            tools.fetch(stack_of(settings).cache, tell)
        now = start_stack(settings, tell, schema_registry=schema_registry, api=True)
    if json:
        answer(now.to_json())
        return
    say(f"Kafka    {now.bootstrap_servers or settings.bootstrap_servers}")
    if now.s3_endpoint:
        say(f"S3       {now.s3_endpoint}")
    if now.schema_registry_url:
        say(f"Schemas  {now.schema_registry_url}")
    say(f"Dagster  {now.dagster_url}")
    say(f"API      {now.api_url}")
    if now.prometheus_url:
        say(f"Alerts   {now.prometheus_url} (Prometheus), {now.alertmanager_url} (Alertmanager)")
    else:
        say("Alerts   off: Prometheus is not installed. To get it: rollforward up --fetch-monitoring")
    say("Next: rollforward deploy FILE --pipeline NAME")


def start_stack(settings: Settings, tell: Progress, *, schema_registry: bool = False, api: bool = False) -> StackStatus:
    """Start the components that are not running. `settings` must not include the stack's own broker as a default."""
    from infra.stack import MONITORING, SCHEMA_REGISTRY
    from ops.machine import warm_up

    components = ["dagster"] if settings.bootstrap_servers else ["kafka", "s3", "dagster"]
    components += ["api"] if api else []
    stack = stack_of(settings)
    if stack.monitoring.installed():
        components.append(MONITORING)
    if schema_registry or (stack.schema_registry.url and not settings.schema_registry_url):
        components.append(SCHEMA_REGISTRY)
    with warm_up.meanwhile(settings) as warming:
        started = stack.up(
            components=components,
            monitored=monitored(settings),
            api_command=API_COMMAND,
            dagster_module=DAGSTER_MODULE,
            dagster_yaml=dagster_yaml(),
            env=stack_environment(settings),
            on_progress=tell,
        )
        if warming.poll() is None:
            tell("warm-up", "preparing faster driver starts; this is done once for each installation")
    return started


def monitored(settings: Settings) -> Monitored:
    """The Prometheus targets, rules and webhook for this home directory."""
    from infra.monitoring import Monitored
    from ops import observability

    rules = Path(observability.__file__).with_name("rules.yml")
    token = settings.home / "api-token"
    return Monitored(settings.home / "metrics", rules, settings.alert_webhook_url, token)


def status(json: Json = False) -> None:
    """Show the state of the local stack's processes and of every pipeline.

    The records column is the number of input records read, summed over the pipeline's queries.
    """
    settings = settings_of_here()
    stack = stack_of(settings).status()
    pipelines, agent = pipeline_statuses(settings), _agent_status(settings)
    if json:
        kafka = stack.bootstrap_servers or settings.bootstrap_servers or None
        found = {"stack": stack.to_json(), "bootstrap_servers": kafka, "pipelines": [p.to_json() for p in pipelines]}
        answer({**found, "agent": agent} if agent else found)
        return
    if agent:
        say(
            f"No driver can be started: {agent['problem']}.\n"
            if agent["problem"]
            else f"Agent {agent['name']} is running.\n"
        )
    if settings.bootstrap_servers and not stack.bootstrap_servers:
        say(f"External Kafka: {settings.bootstrap_servers}\n")
    table(
        ("process", "state", "address", "pid", "up for"),
        [(c.name, c.state, c.address, c.pid and str(c.pid), duration(c.uptime_s)) for c in stack.components],
    )
    if not any(component.state == "running" for component in stack.components):
        say("\nThe local stack is not running. Start it with: rollforward up")
    if pipelines:
        say()
        table(
            ("pipeline", "desired", "state", "pid", "heartbeat", "records", "lag", "newest batches", "note"),
            [_pipeline_row(pipeline) for pipeline in pipelines],
        )
        if queries := [(pipeline.pipeline, *query.values()) for pipeline in pipelines for query in pipeline.queries]:
            say()
            table(("pipeline", "query", "runs on", "state", "sink", "guarantee", "repeated writes"), queries)
    elif stack.bootstrap_servers or settings.bootstrap_servers:
        say("\nNo pipeline is deployed: rollforward deploy FILE --pipeline NAME")


def _agent_status(settings: Settings) -> dict[str, Any]:
    if not settings.agent:
        return {}
    from contextlib import closing

    from ops.mailbox import client
    from pipelines.metastore.registry import Registry

    with closing(Registry(settings.metastore)) as registry:
        problem = client.problem(registry, settings.agent)
    return {"name": settings.agent, "running": not problem, "problem": problem}


def _pipeline_row(pipeline: PipelineStatus) -> tuple[object, ...]:
    batches = ", ".join(f"{query} {batch}" for query, batch in pipeline.newest_batches.items())
    age = f"{duration(pipeline.heartbeat_age_s)} ago" if pipeline.alive else None
    note = pipeline.needs_recovery or pipeline.error or (pipeline.spark_url and f"Spark: {pipeline.spark_url}")
    pid = pipeline.pid and str(pipeline.pid)
    return (
        *(pipeline.pipeline, pipeline.desired, pipeline.state, pid, age),
        *(pipeline.records, pipeline.lag if pipeline.alive else None, batches, note),
    )


def pipeline_statuses(settings: Settings) -> list[PipelineStatus]:
    """Every deployed pipeline's state; creates nothing where nothing was ever deployed."""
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
    with progress("Stopping") as tell:
        stopped = stop_everything(settings, tell, wipe=wipe)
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


def stop_everything(settings: Settings, tell: Progress, *, wipe: bool = False) -> dict[str, Any]:
    """Stop the pipelines, so that they end between batches, and then the stack.

    A registry error is raised only after everything has stopped, and not at all if the wipe deleted its database.
    """
    import psutil

    from ops.machine.environment import on_local_stack

    stack = stack_of(settings)
    # The registry of a copied home names the original's drivers.
    stack.require_own()
    try:
        pipelines = stop_pipelines(on_local_stack(settings), tell)
    except Exception as error:
        # Whatever the error, go on: no other command stops these processes.
        pipelines = _stop_without_registry(settings, tell, error)
        if not wipe:
            raise
        status = stack.down(wipe=True, on_progress=tell)
        if isinstance(error, psutil.Error) or not _is_wiped(settings.metastore, settings.home):
            # A driver could not be stopped, or the faulty database still exists.
            raise
    else:
        status = stack.down(wipe=wipe, on_progress=tell)
    return {"stopped_pipelines": pipelines, **status.to_json()}


def _stop_without_registry(settings: Settings, tell: Progress, error: Exception) -> list[str]:
    """Stop the drivers found in the process table, then the stack, then any drivers that Dagster started meanwhile."""
    from ops.drivers import control

    reason = str(error).partition("\n")[0]
    tell("pipelines", f"the metastore does not answer: {reason}")
    tell("pipelines", "stopping the detached drivers; stop a `rollforward run` in its own terminal")
    ended = control.end_drivers_of(settings.home)
    stack_of(settings).down(on_progress=tell)
    names = sorted({*ended, *control.end_drivers_of(settings.home)})
    for name in names:
        tell(name, "stopped")
    return names


def _is_wiped(metastore: str, home: Path) -> bool:
    """Whether this URL's database was in the home directory and has been deleted."""
    database = Path(metastore.removeprefix("sqlite:///").partition("?")[0])
    return database.is_relative_to(home) and not database.exists()


def stop_pipelines(settings: Settings, tell: Progress) -> list[str]:
    """Stop all of this registry's drivers on this machine, including those of dropped pipelines.

    Returns the names of those that ran.
    """
    if not has_registry(settings):
        return []
    from ops.drivers import control

    stopped = []
    with registry_of(settings) as registry:
        deployed = {row.name for row in registry.pipelines()}
        # A driver that hangs has not seen that its pipeline was dropped.
        for name in sorted(deployed | set(registry.drivers())):
            driver = registry.driver(name)
            if driver is not None and control.is_elsewhere(driver) and control.is_alive(driver):
                tell(name, f"runs on {driver.host} and is left alone")
                continue
            if name in deployed:
                _want_stopped(settings, registry, name, tell)
            driver = registry.driver(name)
            if driver is not None and control.is_alive(driver):
                tell(name, f"driver {driver.pid} is finishing its batch")
            if _end(settings, registry, name, tell):
                stopped.append(name)
    return stopped


def _want_stopped(settings: Settings, registry: Registry, name: str, tell: Progress) -> None:
    """Mark the pipeline as stopped. If that fails, only warn, and only if it is running or marked as running."""
    from ops.drivers import control
    from pipelines.metastore.embedded import want
    from pipelines.metastore.registry import STOPPED
    from statestore.errors import InvalidConfig, Unavailable, Unrecoverable

    try:
        want(name, STOPPED, settings, registry, quickly=True)
    except (InvalidConfig, Unavailable, Unrecoverable) as error:
        if control.is_running(settings, registry, name):
            tell(name, f"is stopped, but the metastore may still mark it as running: {error.message}")
        elif registry.pipeline(name).desired != STOPPED:
            tell(name, f"is not running, but the metastore may still mark it as running: {error.message}")


def _end(settings: Settings, registry: Registry, name: str, tell: Progress) -> bool:
    """Stop the pipeline's driver, including one that is starting. Returns whether there was one."""
    from ops.drivers import control
    from statestore.errors import Unavailable

    try:
        return control.end_running(settings, registry, name, whatever_desired=True, on_progress=tell)
    except Unavailable as error:
        # Continue with the other pipelines.
        tell(name, str(error))
        return False
