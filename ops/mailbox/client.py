"""Sends requests to an agent, and waits for the results.

Requests about an existing driver go to the agent that started it (`agent_of`). Requests to start a driver, or to read
logs and stores, go to the agent in the `agent` setting.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

from ops.mailbox.tables import Mailbox
from pipelines.config.settings import Settings
from pipelines.host.processes import own_agent
from pipelines.metastore.registry import DriverRow, Registry
from statestore import errors
from statestore.errors import RollforwardError, Unavailable

START_HINT = "start `rollforward agent` on the machine for the drivers, with the same `agent` and `metastore_url`"
# How long a caller waits for an agent that dies during a request, since a supervisor may restart it.
RESTART_S = 60.0
_POLL_S = 0.1


def agent_of(driver: DriverRow) -> str:
    """The agent to ask about this driver; empty if it has none, or if this process is that agent."""
    return "" if driver.agent == own_agent() else driver.agent


def problem(registry: Registry, agent: str) -> str:
    """Why the agent cannot take requests, or empty if it can or `agent` is empty.

    The text is stable during one outage.
    """
    if not agent:
        return ""
    row = Mailbox(registry.engine, agent).process()
    if row is None:
        return f"agent {agent} has never run with this metastore database"
    if row.is_running:
        return ""
    since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(row.heartbeat_at))
    return f"agent {agent} on {row.host} has {'been stopped' if row.stopped else 'sent no heartbeat'} since {since}"


def launching(registry: Registry, agent: str) -> set[str]:
    """The pipelines whose drivers the agent is starting now."""
    return Mailbox(registry.engine, agent).launching() if agent and not problem(registry, agent) else set()


def ask(
    registry: Registry,
    agent: str,
    action: str,
    pipeline: str,
    tell: Callable[[str, str], None] = lambda _step, _detail: None,
    /,
    **arguments: Any,
) -> Any:
    """Have the agent run one of `ops.agent.actions`.

    Raises the action's error, or `Unavailable` if the agent is down.
    """
    if reason := problem(registry, agent):
        raise Unavailable(reason, pipeline=pipeline, hint=START_HINT)
    mailbox = Mailbox(registry.engine, agent)
    number, deadline = mailbox.submit(action, pipeline, arguments), time.monotonic() + RESTART_S
    while (request := mailbox.request(number)) is not None:
        if request.finished_at is not None:
            mailbox.remove(number)
            if "error" in request.answer:
                raise _error(**request.answer["error"])
            return request.answer["result"]
        if not (reason := problem(registry, agent)):
            deadline = time.monotonic() + RESTART_S
            if request.progress:
                tell(*request.progress)
        elif time.monotonic() < deadline:
            tell("agent", f"{reason}; waiting for it to come back")
        else:
            hint = f"{START_HINT}; it will then carry out this request"
            raise Unavailable(reason, pipeline=pipeline, request=action, hint=hint)
        time.sleep(_POLL_S)
    raise Unavailable("the request is no longer in the metastore database", agent=agent, hint="repeat the command")


def ask_configured(
    settings: Settings, action: str, pipeline: str, tell: Callable[[str, str], None], /, **arguments: Any
) -> Any:
    """Have the agent that the settings name run an action, and return its result.

    Raises the action's error, or `Unavailable` if the agent is down.
    """
    with closing(Registry(settings.metastore)) as registry:
        return ask(registry, settings.agent, action, pipeline, tell, **arguments)


def _error(kind: str, message: str, hint: str, fields: dict[str, Any]) -> RollforwardError:
    known: type[RollforwardError] = getattr(errors, kind, RollforwardError)
    return known(message, hint=hint, **fields)
