"""The agent's main loop: send heartbeats, run requests, and record drivers that have died.

The agent makes no decisions and keeps no state that a restart would lose. Dagster's sensor decides when a driver starts
or recovers. Drivers run in their own process sessions, so they outlive the agent.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import structlog
from sqlalchemy.exc import SQLAlchemyError

from ops.agent import actions
from ops.drivers import control
from ops.drivers.driver_processes import detached_drivers, end_process, reap
from ops.mailbox.tables import END, LAUNCH, LOG, METRICS, SILENT_S, AgentRow, Mailbox, RequestRow
from pipelines.config.settings import Settings
from pipelines.host.processes import UNDER_AGENT
from pipelines.metastore.database import unavailable
from pipelines.metastore.registry import Registry
from statestore.errors import Fenced, InvalidConfig, RollforwardError
from statestore.failpoints import reach

log = structlog.get_logger()
_POLL_S, _WATCH_S, _HEARTBEAT_S, _TIDY_S = 0.2, 1.0, 2.0, 600.0
_STOP_S = 60.0
# Not logged, because `rollforward logs -f` and `top` poll with these.
_QUIET = (LOG, METRICS)


class Agent:
    """Runs this process as the agent that `settings.agent` names."""

    def __init__(self, settings: Settings, registry: Registry) -> None:
        # Drivers inherit it, and write it to their rows.
        os.environ[UNDER_AGENT] = self.name = settings.agent
        self._settings = settings.model_copy(update={"agent": ""})
        self._registry = registry
        self._mailbox = Mailbox(registry.engine, self.name)
        self._working: dict[int, threading.Thread] = {}
        self._watching = threading.Lock()
        self._is_leaving = False
        self._due: dict[Callable[[], None], float] = {}

    def run(self, stop: threading.Event, *, stop_drivers: bool = False) -> None:
        """Serve until `stop` is set. Raises `InvalidConfig` if the name is in use, and `Fenced` if it is taken over."""
        if not self._acquire_name(stop):
            return
        log.info("agent is running", agent=self.name)
        steps = {self._heartbeat: _HEARTBEAT_S, self._watch: _WATCH_S, self._dispatch: 0.0}
        steps[self._mailbox.remove_unread] = _TIDY_S
        while not stop.is_set():
            try:
                for step, every_s in steps.items():
                    if time.monotonic() >= self._due.get(step, 0.0):
                        step()
                        self._due[step] = time.monotonic() + every_s
            except SQLAlchemyError as error:
                log.warning("database is unreachable", agent=self.name, error=unavailable(error).fields["error"])
                stop.wait(_HEARTBEAT_S)
            stop.wait(_POLL_S)
        self._is_leaving = True
        with suppress(SQLAlchemyError):
            self._mailbox.heartbeat(stopped=True)
        if stop_drivers:
            self._stop_drivers()
        log.info("agent has stopped", agent=self.name)

    def _stop_drivers(self) -> None:
        """Let every driver of this data directory finish its batch and exit. Their desired states do not change."""
        drivers = list(detached_drivers(self._settings.home))
        log.info("stopping drivers", agent=self.name, pipelines=sorted(name for name, _ in drivers))
        with ThreadPoolExecutor(max_workers=len(drivers) or 1) as threads:
            list(threads.map(lambda driver: end_process(driver[1].pid, timeout_s=_STOP_S), drivers))

    def _acquire_name(self, stop: threading.Event) -> bool:
        """Wait until any previous agent (the process that starts drivers) of this name stops or its heartbeat is stale.

        Returns False if `stop` is set first.
        """
        deadline, other = time.monotonic() + 2 * SILENT_S, self._mailbox.heartbeat()
        if other is not None:
            log.info("waiting for the previous agent to exit", **_where(other))
        while other is not None:
            if time.monotonic() > deadline:
                hint = "stop that agent first, or give this one another name with the setting `agent`"
                raise InvalidConfig("another agent is running under this name", **_where(other), hint=hint)
            if stop.wait(_WATCH_S):
                return False
            other = self._mailbox.heartbeat()
        return True

    def _heartbeat(self) -> None:
        if (other := self._mailbox.heartbeat()) is not None:
            raise Fenced("another agent took over this name while this one sent no heartbeat", **_where(other))

    def _watch(self) -> None:
        """Record drivers whose process has exited.

        Other machines could notice that only once the heartbeat is stale.
        """
        with self._watching:
            for name, driver in self._registry.drivers().items():
                if driver.agent != self.name or control.is_elsewhere(driver) or control.is_alive(driver):
                    continue
                # A launch in progress reaps its own driver.
                if not control.is_launching(self._settings, name):
                    cause = reap(driver.pid)
                    if driver.state in control.LIVING and self._registry.driver_died(driver, cause):
                        log.warning("driver died", pipeline=name, pid=driver.pid, cause=cause or "unknown")

    def _dispatch(self) -> None:
        # Prune before the query. Otherwise a request answered in between would look open and unassigned, and run again.
        self._working = {number: thread for number, thread in self._working.items() if thread.is_alive()}
        ending: set[str] = set()
        for request in self._mailbox.open_requests():
            if request.action == END:
                ending.add(request.pipeline)
            # Otherwise the launch would adopt the driver that is about to be stopped.
            waits = request.action == LAUNCH and request.pipeline in ending
            if request.id not in self._working and not waits:
                self._working[request.id] = threading.Thread(target=self._serve, args=(request,), daemon=True)
                self._working[request.id].start()

    def _serve(self, request: RequestRow) -> None:
        about = {"request": request.id, "action": request.action, "pipeline": request.pipeline}
        if request.action not in _QUIET:
            log.info("request taken", **about)
        reach("agent.taken")
        answer: dict[str, Any]
        try:
            call = actions.Call(self._settings, self._registry, request, self._progress_of(request))
            answer = {"result": actions.perform(call)}
            # If the answer could not be stored, the request would be repeated forever.
            json.dumps(answer, allow_nan=False)
        except Exception as error:
            answer = {"error": actions.describe(error, self.name)}
            log.warning("request failed", **about, error=str(error), exc_info=not isinstance(error, RollforwardError))
        reach("agent.performed")
        if self._is_leaving:
            # The request may have failed only because this agent is stopping its drivers. The next one repeats it.
            return
        try:
            # Update the driver's row first, because the caller reads it next.
            self._watch()
            self._mailbox.finish(request.id, answer)
        except SQLAlchemyError as error:
            log.warning(
                "could not store the answer; the request will run again", **about, error=str(unavailable(error))
            )
            time.sleep(_HEARTBEAT_S)

    def _progress_of(self, request: RequestRow) -> Callable[[str, str], None]:
        shown = ("", "")

        def tell(step: str, detail: str) -> None:
            nonlocal shown
            if (step, detail) != shown:
                shown = (step, detail)
                with suppress(SQLAlchemyError):
                    self._mailbox.show_progress(request.id, step, detail)

        return tell


def _where(agent: AgentRow) -> dict[str, Any]:
    return {"agent": agent.name, "host": agent.host, "pid": agent.pid}
