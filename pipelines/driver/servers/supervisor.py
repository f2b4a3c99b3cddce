"""Starts a driver's store servers, monitors them, replaces those that die, and stops them with the driver.

A server reads its configuration from standard input and exits when that closes, so it never outlives the driver, even
one that was killed. Tasks are assigned to servers round-robin.

A dead server is replaced at once by a pre-started process, even while the pipeline is idle. An unresponsive server is
killed, which fails all pending calls to it, and is then replaced too. Reopening its tasks fences them in Kafka, so a
server that was only paused can do no harm even if it cannot be killed.

The driver only connects to remote servers. If one is unreachable, its tasks move to the others, which recover them from
snapshots and the changelog, and keep them until the driver restarts. Remote servers are long-lived, so they are told to
close tasks that have moved, and all of a driver's tasks when it shuts down cleanly.
"""

from __future__ import annotations

import itertools
import math
import os
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from threading import RLock
from typing import Any

import structlog

from pipelines.config import names
from pipelines.driver.servers.handle import Answer, LocalServer, RemoteServer
from pipelines.driver.servers.warm_pool import WarmPool
from pipelines.host.processes import runs
from pipelines.spark.background import run_in_background
from statestore.config import KafkaConfig, RocksConfig, SnapshotConfig, TaskSpec, UncommittedConfig
from statestore.errors import EXIT_FENCED, Fenced, RollforwardError, Unavailable
from statestore.objects.open import modules_of
from statestore.server import protocol
from statestore.server.client import StoreClient, require_answer

log = structlog.get_logger()
_START_S = 30.0
_OPEN_ATTEMPTS = 8
_OBSERVE_S = 5.0
_CLOSE_S = 10.0
_MIN_CLOSE_S = 0.1
# At shutdown, how long to wait for a thread that is opening tasks.
_LOCK_TIMEOUT_S = 1.0
# The spare process is started this long after tasks were opened, so that it does not compete with the first batches.
_SPARE_S = 5.0


@dataclass(frozen=True)
class ServerStatus:
    """The status of one server: whether it responds, its tasks' metrics, and the progress of its restores from 0 to 1."""

    number: int
    answers: bool
    tasks: list[dict[str, Any]]
    restored: dict[str, float]


@dataclass(frozen=True)
class _Assigned:
    spec: TaskSpec
    epoch: int
    server: int


class StoreServers:
    """All store servers of one driver. Thread-safe: a lock serializes starting and replacing servers."""

    def __init__(
        self,
        pipeline: str,
        count: int,
        states: Path,
        kafka: KafkaConfig,
        *,
        transactions: bool,
        log_file: Path,
        snapshots: SnapshotConfig | None = None,
        answer_timeout_s: float = 20.0,
        addresses: tuple[str, ...] = (),
        uncommitted: UncommittedConfig | None = None,
    ) -> None:
        """Use the remote state store servers at `addresses`, or if there are none, `count` local server processes."""
        self._addresses = addresses
        count = len(addresses) or count
        self._answer_timeout_s = answer_timeout_s
        self.pipeline = pipeline
        self._kafka = kafka
        self._transactions = transactions
        self._log_file = log_file
        self._snapshots = snapshots
        self._uncommitted = uncommitted or UncommittedConfig()
        self._prefix = names.socket_prefix(states, pipeline)
        self._numbers = itertools.count()
        self._servers: list[LocalServer | RemoteServer | None] = [None] * count
        self._assigned: dict[str, _Assigned] = {}
        # The handle through which each task was opened. A server that was lost and came back gets a new handle, so its
        # tasks are reopened.
        self._opened: dict[str, LocalServer | RemoteServer] = {}
        self._turn = itertools.count()
        self._warm_pool = WarmPool(log_file, () if snapshots is None else modules_of(snapshots.objects))
        self._spare_from = math.inf
        self._replacing: Future[None] | None = None
        self._closing = False
        self._lock = RLock()
        self._workers = ThreadPoolExecutor(max_workers=16, thread_name_prefix="store-servers")
        self._pings = ThreadPoolExecutor(max_workers=count, thread_name_prefix="pings")
        # Addresses of remote servers that were marked as lost and have not responded since.
        self._silent: set[str] = set()
        self.on_lost: Callable[[str], None] = lambda _address: None
        self.on_opened: Callable[[str, dict[str, Any]], None] = lambda _cause, _opened: None

    def launch(self) -> None:
        """Pre-start the local store server processes, so that their imports are done when tasks are opened."""
        if not self._addresses:
            self._warm_pool.keep(len(self._servers))

    def assign(self, specs: list[TaskSpec], epoch: int) -> None:
        """Assign one stage's tasks to store servers round-robin. Other stages may be running meanwhile.

        `ensure` opens the tasks later, with `epoch`, the number that fences older drivers.
        """
        with self._lock:
            # A copy: other threads iterate over the assignments without the lock.
            assigned = dict(self._assigned)
            for spec in specs:
                # A query that starts again stays on the servers that hold its folders.
                before = assigned.get(spec.name)
                server = next(self._turn) % len(self._servers) if before is None else before.server
                assigned[spec.name] = _Assigned(spec, epoch, server)
            self._assigned = assigned

    def ensure(self, cause: str, *, only: str | None = None) -> None:
        """Start any missing servers and open every task that is not running, or only those of the stage `only`.

        Raises `Fenced` if a server has seen a newer driver. Tasks' own errors, such as `Unrecoverable`, propagate.
        """
        with self._lock:
            opening = [a for a in self._assigned.values() if only is None or a.spec.query == only]
            for attempt in range(1, _OPEN_ATTEMPTS + 1):
                try:
                    for number in range(len(self._servers)):
                        self._replace_if_dead(number)
                    self._move_tasks()
                    waiting = [self._workers.submit(self._open, assigned, cause) for assigned in self._closed(opening)]
                    for error in [future.exception() for future in waiting]:
                        if error is not None:
                            raise error
                    self._release_moved()
                    self._spare_from = time.monotonic() + _SPARE_S
                    return
                except Unavailable as error:
                    # A server may die during recovery, or Kafka may be unavailable for a while.
                    log.warning("could not open all tasks", pipeline=self.pipeline, attempt=attempt, error=str(error))
                    if attempt == _OPEN_ATTEMPTS or self._closing:
                        raise
                    time.sleep(min(5.0, 0.1 * 2**attempt))

    def _replace_if_dead(self, number: int) -> None:
        if self._closing:
            raise Unavailable("store servers are shutting down", pipeline=self.pipeline)
        server = self._servers[number]
        if server is not None:
            code = server.exit_code()
            if code is None:
                return
            log.warning("store server died", pipeline=self.pipeline, server=server.name, exit_code=code)
            server.disconnect()
            self._servers[number] = None
            if code == EXIT_FENCED:
                raise Fenced("a store server was fenced by a newer driver", server=server.name)
        self._servers[number] = self._reach(self._addresses[number]) if self._addresses else self._start()

    def _reach(self, address: str) -> RemoteServer | None:
        try:
            self._ping(address)
        except Unavailable as error:
            log.warning("store server is unreachable", pipeline=self.pipeline, server=address, error=str(error))
            return None
        self._silent.discard(address)
        return RemoteServer(address, StoreClient(address, pipeline=self.pipeline))

    def _move_tasks(self) -> None:
        """Reassign the tasks of unreachable servers to the reachable ones."""
        there = [number for number, server in enumerate(self._servers) if server is not None]
        if not there:
            raise Unavailable("no store server is responding", addresses=", ".join(self._addresses))
        for turn, (name, assigned) in enumerate(self._assigned.items()):
            if assigned.server not in there:
                self._assigned[name] = replace(assigned, server=there[turn % len(there)])
                log.warning("moving task to another store server", pipeline=self.pipeline, task=name)

    def _start(self) -> LocalServer:
        number = next(self._numbers)
        name = f"{self.pipeline}-{os.getpid()}-{number}"
        socket = names.socket_folder() / f"{self._prefix}-{os.getpid()}-{number}.sock"
        socket.unlink(missing_ok=True)
        config = protocol.dumps(
            name=name,
            address=str(socket),
            kafka=asdict(self._kafka),
            rocks=asdict(RocksConfig()),
            uncommitted=asdict(self._uncommitted),
            transactions=self._transactions,
            snapshots=None if self._snapshots is None else asdict(self._snapshots),
        )
        process = self._warm_pool.take(config)
        return LocalServer(name, str(socket), self._connect(process, socket), process)

    def _connect(self, process: subprocess.Popen[bytes], socket: Path) -> StoreClient:
        deadline = time.monotonic() + _START_S
        while time.monotonic() < deadline:
            if process.poll() is not None:
                raise Unavailable("store server did not start", exit_code=process.returncode, log=self._log_file)
            if socket.exists():
                try:
                    self._ping(socket)
                    return StoreClient(socket, pipeline=self.pipeline)
                except Unavailable as error:
                    log.debug("waiting for the store server to start", error=str(error))
            time.sleep(0.02)
        process.kill()
        raise Unavailable("timed out waiting for the store server to start", log=self._log_file, seconds=_START_S)

    def _ping(self, address: Path | str) -> None:
        require_answer(address, self._answer_timeout_s)

    def kill_unresponsive(self) -> None:
        """Ping all servers. Kill a local one that does not respond, and mark a remote one as lost.

        Their uncommitted work runs again. Spark workers that wait for a lost remote server get no error, so `on_lost`
        is called for each such server. It is called on every check, because a job may have started since the last one.
        """
        living = [server for server in self._servers if server is not None and server.exit_code() is None]
        asked = [
            (server, self._pings.submit(server.client.query_status, "ping", timeout_s=self._answer_timeout_s))
            for server in living
        ]
        for server, answer in asked:
            error = answer.exception()
            if isinstance(error, Unavailable) and server.exit_code() is None:
                log.error(
                    "store server stopped responding and will be replaced",
                    pipeline=self.pipeline,
                    server=server.name,
                    seconds=self._answer_timeout_s,
                    error=str(error),
                )
                if self._addresses:
                    self._silent.add(server.address)
                server.abandon()
        for address in list(self._silent):
            self.on_lost(address)

    def replace_dead(self) -> None:
        """Replace dead servers and reopen their tasks, in the background because that may take minutes.

        Raises the error of a replacement that has failed since the last call.
        """
        if self._replacing is None and self._needs_replacement():
            self._replacing = run_in_background("store server replacement", partial(self.ensure, "a store server died"))
        if self._replacing is not None and self._replacing.done():
            done, self._replacing = self._replacing, None
            done.result()

    def _needs_replacement(self) -> bool:
        """Whether a store server has died, or some task has not been reopened since its server was replaced.

        The latter happens because a query that replaces a server reopens only its own tasks.
        """
        if any(server is not None and server.exit_code() is not None for server in self._servers):
            return True
        return any(
            server is not self._servers[self._assigned[task].server] for task, server in list(self._opened.items())
        )

    def keep_spare(self) -> None:
        """Keep one pre-started process ready to replace a dead server, once tasks have been open for a while."""
        is_time = not self._addresses and time.monotonic() > self._spare_from
        # A thread that holds the lock is opening tasks, and will postpone the spare.
        if is_time and self._lock.acquire(blocking=False):
            try:
                self._warm_pool.keep(1)
                self._spare_from = time.monotonic() + _SPARE_S
            finally:
                self._lock.release()

    def _closed(self, tasks: list[_Assigned]) -> list[_Assigned]:
        """The tasks that are not running on their assigned server under this driver's epoch. Asks each server once."""
        answers: dict[str, dict[str, dict[str, Any]]] = {}

        def is_open(assigned: _Assigned) -> bool:
            name, server = assigned.spec.name, self._server(assigned.spec.name)
            if self._opened.get(name) is not server:
                return False
            if server.address not in answers:
                answers[server.address] = {task["task"]: task for task in _fetch_task_metrics(server)}
            found = answers[server.address].get(name, {})
            wanted = ("running", self.pipeline, assigned.epoch)
            return (found.get("state"), found.get("pipeline"), found.get("epoch")) == wanted

        return [assigned for assigned in tasks if not is_open(assigned)]

    def _open(self, assigned: _Assigned, cause: str) -> None:
        name, server = assigned.spec.name, self._server(assigned.spec.name)
        opened = server.ask(lambda: server.client.open_task(assigned.spec, assigned.epoch))
        self._opened[name] = server
        self.on_opened(cause, opened)

    def _release_moved(self) -> None:
        """Close tasks on remote servers that no longer own them.

        A server that was lost and came back still has them open.
        """
        for number, server in enumerate(self._servers):
            if isinstance(server, RemoteServer):
                for name in self._tasks_at(server):
                    assigned = self._assigned.get(name)
                    if assigned is not None and assigned.server != number:
                        self._release(server, assigned)

    def _tasks_at(self, server: RemoteServer) -> list[str]:
        return [task["task"] for task in _fetch_task_metrics(server) if task["pipeline"] == self.pipeline]

    def _release(self, server: RemoteServer, assigned: _Assigned) -> None:
        name = assigned.spec.name
        try:
            server.ask(lambda: server.client.close_task(assigned.spec, assigned.epoch))
        except RollforwardError as error:
            log.warning(
                "could not close the task on its store server",
                pipeline=self.pipeline,
                task=name,
                server=server.name,
                error=str(error),
            )

    def _release_all(self, timeout_s: float) -> None:
        """Close the tasks that this driver has opened on remote servers."""
        asked = [
            self._workers.submit(self._release, server, self._assigned[name])
            for name, server in list(self._opened.items())
            if isinstance(server, RemoteServer) and server.exit_code() is None
        ]
        wait(asked, timeout=timeout_s)

    def _server(self, task: str) -> LocalServer | RemoteServer:
        server = self._servers[self._assigned[task].server]
        if server is None:
            raise Unavailable("store server is not running", task=task)
        return server

    def sockets(self, query: str) -> tuple[str, ...]:
        """The address of each task's server, by task number. Raises `Unavailable` if a server has exited or is lost."""
        specs = sorted((a.spec for a in self._assigned.values() if a.spec.query == query), key=lambda s: s.number)
        return tuple(self._live_server(spec.name).address for spec in specs)

    def _live_server(self, task: str) -> LocalServer | RemoteServer:
        server = self._server(task)
        if server.exit_code() is not None:
            raise Unavailable("store server has exited", task=task, server=server.name)
        return server

    def at(self, address: str, work: Callable[[], Answer]) -> Answer:
        """Run `work`, which calls the server at this address. Raises `Unavailable` as soon as that server is lost."""
        for server in self._servers:
            if server is not None and server.address == address:
                return server.ask(work)
        raise Unavailable("store server is not running", server=address)

    def commit(self, task: str, *, batch: int, attempt: int, plan: str, ends: Mapping[str, int]) -> dict[str, Any]:
        """Have the task's store server commit the writes that this attempt at the batch has buffered there.

        Raises `Unavailable` if the server is gone, and `Fenced` if it was fenced.
        """
        server = self._server(task)
        try:
            epoch = self._assigned[task].epoch
            return server.ask(
                lambda: server.client.commit(task, epoch=epoch, batch=batch, attempt=attempt, plan=plan, ends=ends)
            )
        except Unavailable:
            self._raise_if_fenced(server)
            raise

    def commit_load(self, task: str, *, batch: int, attempt: int) -> float:
        """Return a staged attempt's expected commit time, as a multiple of what the transaction timeout allows.

        Raises `Unavailable` if the task's server is gone, and `Fenced` if it was fenced.
        """
        server = self._server(task)
        try:
            epoch = self._assigned[task].epoch
            return server.ask(lambda: server.client.commit_load(task, epoch=epoch, batch=batch, attempt=attempt))
        except Unavailable:
            self._raise_if_fenced(server)
            raise

    def _raise_if_fenced(self, server: LocalServer | RemoteServer) -> None:
        if server.exit_code(wait_s=0.5) == EXIT_FENCED:
            raise Fenced("a store server was fenced by a newer driver", server=server.name)

    def snapshot(self) -> list[dict[str, Any]]:
        """Snapshot every task that has committed a batch. Failures are logged and left out of the result."""
        waiting = {name: self._workers.submit(self._snapshot, name) for name in self._assigned}
        taken = []
        for name, future in waiting.items():
            try:
                taken.append(future.result())
            except RollforwardError as error:
                if not self._has_committed_nothing(name):
                    log.warning("could not take a snapshot", pipeline=self.pipeline, task=name, error=str(error))
        return taken

    def _has_committed_nothing(self, task: str) -> bool:
        """Whether the task is running and has never committed a batch, which is normal for a sink's task."""
        task_metrics = self.task_metrics(self._assigned[task].spec.query)
        return any((each["task"], each["state"], each["batch"]) == (task, "running", -1) for each in task_metrics)

    def _snapshot(self, task: str) -> dict[str, Any]:
        server = self._server(task)
        return server.ask(lambda: server.client.snapshot(task))

    def task_metrics(self, query: str) -> list[dict[str, Any]]:
        """The metrics of each task of the stage `query`, from the servers that are running."""
        found = []
        for number, server in enumerate(self._servers):
            if server is not None and server.exit_code() is None:
                mine = self._only_assigned(number, _fetch_task_metrics(server))
                found += [task for task in mine if task["task"].rpartition("-")[0] == query]
        return found

    def _only_assigned(self, number: int, tasks: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Keep only this pipeline's tasks that are assigned to server `number`.

        A remote server may also report other pipelines' tasks, and tasks that moved away while it was lost.
        """
        ours = [task for task in tasks if task["pipeline"] == self.pipeline]
        return [task for task in ours if (a := self._assigned.get(task["task"])) is not None and a.server == number]

    def observe(self) -> list[ServerStatus]:
        """The current status of every server, for monitoring. One that times out is reported as not responding."""
        return [self._status_of(number, server) for number, server in enumerate(list(self._servers))]

    def _status_of(self, number: int, server: LocalServer | RemoteServer | None) -> ServerStatus:
        if server is None or server.exit_code() is not None:
            return ServerStatus(number, False, [], {})
        try:
            tasks = self._only_assigned(number, server.client.query_status("figures", timeout_s=_OBSERVE_S)["tasks"])
            restored = {one["task"]: one["percent"] / 100 for one in server.client.restoring()}
        except RollforwardError:
            return ServerStatus(number, False, [], {})
        return ServerStatus(number, True, tasks, restored)

    def describe(self, *, restoring: bool = False) -> list[dict[str, Any]]:
        """Each server's address and tasks, so that a reader can find a task.

        With `restoring`, also its restore progress.
        """
        return [
            {
                "name": server.name,
                "pid": server.pid,
                "socket": server.address,
                "tasks": sorted(name for name, a in self._assigned.items() if a.server == number),
                "restoring": self._restoring(server) if restoring else [],
            }
            for number, server in enumerate(self._servers)
            if server is not None
        ]

    def _restoring(self, server: LocalServer | RemoteServer) -> list[dict[str, Any]]:
        try:
            return server.client.restoring()
        except RollforwardError as error:
            # Progress is informational, and the thread that opens the tasks detects a dead server itself.
            log.info("could not get restore progress from the store server", server=server.name, error=str(error))
            return []

    def close(self, timeout_s: float = _CLOSE_S) -> None:
        """Stop the local servers, and kill those that take longer than `timeout_s`.

        Remote servers close this driver's tasks and keep running.
        """
        deadline = time.monotonic() + timeout_s
        self._closing = True
        # A thread that is opening tasks may hold the lock for long. Any server that it starts exits with this process.
        held = self._lock.acquire(timeout=min(timeout_s, _LOCK_TIMEOUT_S))
        try:
            living = [server for server in self._servers if server is not None]
            self._servers = [None] * len(self._servers)
            self._release_all(max(_MIN_CLOSE_S, deadline - time.monotonic()))
            for server in living:
                server.disconnect()
            for server in living:
                server.await_end(max(_MIN_CLOSE_S, deadline - time.monotonic()))
            self._warm_pool.close()
        finally:
            if held:
                self._lock.release()
        self._workers.shutdown(wait=False)
        self._pings.shutdown(wait=False)

    def sweep(self) -> None:
        """Remove sockets that killed drivers of this pipeline have left behind."""
        for socket in names.socket_folder().glob(f"{self._prefix}-*.sock"):
            owner = int(socket.stem.split("-")[1])
            if not runs(owner):
                socket.unlink(missing_ok=True)


def _fetch_task_metrics(server: LocalServer | RemoteServer) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = server.ask(lambda: server.client.act("figures"))["tasks"]
    return found
