"""`status`: the state of the pipelines, the agents and the local stack."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from ops import __version__
from ops.cli.context import settings_of_here
from ops.cli.dead_letter_counts import reasons_by_pipeline
from ops.cli.options import Json
from ops.local_stack.start import stack_of
from ops.machine.registry import has_registry, registry_of
from ops.terminal.output import answer, duration, say, table

if TYPE_CHECKING:
    from infra.stack import StackStatus
    from ops.observability.details import PipelineDetails
    from pipelines.config.settings import Settings
    from pipelines.metastore.registry import Registry


def status(
    only: Annotated[str | None, typer.Argument(metavar="[PIPELINE]", help="Show only this pipeline.")] = None,
    json: Json = False,
) -> None:
    """Show the state of every pipeline, and of the local stack's processes if there is one.

    The records column is the number of input records read, summed over the pipeline's queries. The lag is the age of
    the oldest record that has not reached it, and names the query upstream if it waits there. If a pipeline needs attention, its cause and the next step follow the table.

    Notes below the tables estimate the recovery from a lost disk, count dead letters by reason, name an unfinished
    rescale or import, and suggest another number of tasks where that would help.
    """
    settings = settings_of_here()
    stack = stack_of(settings).status()
    pipelines: list[PipelineDetails] = []
    agent: dict[str, Any] = {}
    # If nothing was ever deployed, no database is created.
    if only is not None or settings.agent or has_registry(settings):
        from ops.mailbox.group import read_group

        with registry_of(settings, reads_only=True) as registry:
            pipelines = _read(settings, registry, only)
            agent = read_group(registry, settings.agent).to_json() if settings.agent else {}
    if json:
        kafka = stack.bootstrap_servers or settings.bootstrap_servers or None
        shown = [each.to_json() for each in pipelines]
        found = {"version": __version__, "stack": stack.to_json(), "bootstrap_servers": kafka, "pipelines": shown}
        answer({**found, "agent": agent} if agent else found)
        return
    if agent:
        _show_agents(agent)
    if settings.bootstrap_servers and not stack.bootstrap_servers and only is None:
        say(f"External Kafka: {settings.bootstrap_servers}\n")
    has_stack = not settings.bootstrap_servers or any(component.state != "stopped" for component in stack.components)
    if has_stack and only is None:
        _show_stack(stack)
    if pipelines:
        from ops.cli.status_output import show_all, show_one

        if only is None:
            show_all(pipelines)
        else:
            show_one(pipelines[0])
    elif stack.bootstrap_servers or settings.bootstrap_servers:
        say("No pipeline is deployed: rollforward deploy FILE --pipeline NAME")


def _read(settings: Settings, registry: Registry, only: str | None) -> list[PipelineDetails]:
    from ops.drivers.driver_status import statuses, with_queries
    from ops.drivers.recovery_status import recovery_json
    from ops.observability.details import PipelineDetails
    from ops.observability.verdict import verdicts
    from ops.rescaling.advice import suggest_one_task, suggest_rescale
    from ops.rescaling.pending import pending_change

    rows = registry.pipelines() if only is None else [registry.pipeline(only)]
    observed = statuses(registry, {row.name: row.deployed_at for row in rows})
    rows = [row for row in rows if row.name in observed]
    all_seen = [with_queries(observed[row.name][0], row) for row in rows]
    found = verdicts(settings, registry, None if only is None else [only])
    letters = reasons_by_pipeline(settings, all_seen)
    return [
        PipelineDetails(
            verdict=found[row.name],
            status=seen,
            letters=letters.get(row.name),
            recovery=recovery_json(registry, found[row.name].driver, wanted_s=settings.recovery_time_s),
            pending_change=pending_change(row),
            suggested_rescale=suggest_rescale(settings, registry, row),
            revisions=row.revisions,
            suggested_one_task=suggest_one_task(settings, registry, row),
        )
        for row, seen in zip(rows, all_seen, strict=True)
        # A pipeline may have been dropped in between.
        if row.name in found
    ]


def _show_stack(stack: StackStatus) -> None:
    table(
        ("process", "state", "address", "pid", "up for"),
        [(c.name, c.state, c.address, c.pid and str(c.pid), duration(c.uptime_s)) for c in stack.components],
    )
    if not any(component.state == "running" for component in stack.components):
        say("\nThe local stack is not running. Start it with: rollforward up")
    say()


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
