"""`agent`: start and stop drivers on this machine for Dagster runs and commands elsewhere."""

from __future__ import annotations

import signal
import sys
import threading
from typing import Annotated

import typer

from ops.cli.context import settings_of_here
from ops.machine.registry import registry_of


def register(app: typer.Typer) -> None:
    """Add the `agent` command to the CLI."""
    app.command(
        epilog="[bold]ROLLFORWARD_AGENT=main rollforward agent[/]\n\nGive Dagster and the command line the same "
        "`agent` and `metastore_url` settings. Run the agent under a supervisor that restarts it."
    )(agent)


def agent(
    stop_drivers: Annotated[
        bool,
        typer.Option(
            "--stop-drivers",
            help="On SIGTERM or Ctrl-C, let the drivers finish their batches and exit too. Use it in a container.",
        ),
    ] = False,
) -> None:
    """Run the agent, which starts and stops drivers on this machine for Dagster runs and commands elsewhere.

    It takes requests from the metastore database until SIGTERM or Ctrl-C. Its drivers keep running when it exits, and the
    next agent carries out the requests that it left unfinished.
    """
    from statestore.errors import InvalidConfig
    from statestore.runtime import logs

    settings = settings_of_here()
    if not settings.agent:
        hint = "set `agent` to a name such as main, here and for Dagster and every command"
        raise InvalidConfig("the agent has no name", hint=hint)
    settings.kafka_config()
    from ops.agent.service import Agent

    if not sys.stderr.isatty():
        logs.json_to_stderr()
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        # Set the event from another thread, because the interrupted one may hold its lock.
        signal.signal(number, lambda *_: threading.Thread(target=stop.set).start())
    with registry_of(settings) as registry:
        service = Agent(settings, registry)
        service.run(stop, stop_drivers=stop_drivers)
