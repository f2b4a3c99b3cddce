"""The store servers that a driver starts on its own machine.

A server reads its configuration from standard input and exits when that closes, so it never outlives the driver, even
one that was killed. A dead server is replaced by a new fork. An unresponsive one is killed, which fails all
pending calls to it, and is then replaced too.
"""

import itertools
import os
import time
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from pipelines.config import names
from pipelines.driver.servers.embedded import EmbeddedServer
from pipelines.driver.servers.handle import LocalServer, in_parallel
from pipelines.driver.servers.server_forks import fork_server, start_server
from pipelines.host.processes import disk_bytes, runs, waits_for_disk
from statestore.errors import EXIT_FENCED, Fenced, Unavailable
from statestore.forking.process import Child
from statestore.runtime.clock import Deadline
from statestore.runtime.compiling import is_compiling
from statestore.server import protocol
from statestore.server.client import StoreClient, require_answer

log = structlog.get_logger()
_START_S = 30.0
_MIN_CLOSE_S = 0.1


class LocalServers:
    """`count` server processes. `servers` has their handles, and None for one that is not started.

    `config` holds the JSON fields of their `ServerConfig`. The caller serializes `refresh` and `close`.
    """

    def __init__(
        self,
        pipeline: str,
        count: int,
        states: Path,
        config: dict[str, Any],
        *,
        log_file: Path,
        modules: tuple[str, ...],
        answer_timeout_s: float,
    ) -> None:
        self.servers: list[LocalServer | None] = [None] * count
        self._pipeline = pipeline
        self._config = config
        self._log_file = log_file
        self._answer_timeout_s = answer_timeout_s
        self._prefix = names.socket_prefix(states, pipeline)
        self._numbers = itertools.count()
        self._forks = fork_server(log_file, modules)

    def launch(self) -> None:
        """Start the fork server, so that its imports are done when tasks are opened."""
        if self.servers:
            self._forks.start()

    def has_dead(self) -> bool:
        """Whether a server has exited and is not replaced yet."""
        return any(server is not None and server.exit_code() is not None for server in self.servers)

    def refresh(self) -> None:
        """Start every server that is not running. Raises `Fenced` if one has exited because of a newer driver."""
        for number, server in enumerate(self.servers):
            if server is not None:
                code = server.exit_code()
                if code is None:
                    continue
                log.warning("store server died", pipeline=self._pipeline, server=server.name, exit_code=code)
                server.disconnect()
                self.servers[number] = None
                if code == EXIT_FENCED:
                    raise Fenced("a store server was fenced by a newer driver", server=server.name)
            self.servers[number] = self._start()

    def embed(self) -> EmbeddedServer:
        """Start a server with the same configuration inside this process. The caller must close it."""
        return EmbeddedServer(self._pipeline, *self._new_name_and_socket(), self._config)

    def _new_name_and_socket(self) -> tuple[str, Path]:
        number = next(self._numbers)
        socket = names.socket_folder() / f"{self._prefix}-{os.getpid()}-{number}.sock"
        socket.unlink(missing_ok=True)
        return f"{self._pipeline}-{os.getpid()}-{number}", socket

    def _start(self) -> LocalServer:
        name, socket = self._new_name_and_socket()
        config = protocol.dumps(name=name, address=str(socket), **self._config)
        process = start_server(self._forks, config, self._log_file)
        return LocalServer(name, str(socket), self._connect(process, socket), process)

    def _connect(self, process: Child, socket: Path) -> StoreClient:
        deadline = Deadline(_START_S)
        while not deadline.has_passed:
            if process.poll() is not None:
                raise Unavailable("store server did not start", exit_code=process.returncode, log=self._log_file)
            if socket.exists():
                try:
                    require_answer(socket, self._answer_timeout_s)
                    return StoreClient(socket, pipeline=self._pipeline)
                except Unavailable as error:
                    log.debug("waiting for the store server to start", error=str(error))
            elif is_compiling(process.pid):
                deadline.restart()
            time.sleep(0.02)
        process.kill()
        raise Unavailable("timed out waiting for the store server to start", log=self._log_file, seconds=_START_S)

    def kill_unresponsive(self) -> None:
        """Ping all servers, and kill those that do not respond. Their uncommitted work runs again."""
        living = [server for server in self.servers if server is not None and server.exit_code() is None]
        in_parallel([partial(self._kill_if_unresponsive, server) for server in living])

    def _kill_if_unresponsive(self, server: LocalServer) -> None:
        pid = server.process.pid
        before = disk_bytes(pid)
        try:
            server.client.query_status("ping", timeout_s=self._answer_timeout_s)
        except Unavailable as error:
            if server.exit_code() is not None:
                return
            # RocksDB calls hold the interpreter lock, which a ping needs. A replacement would have the same disk.
            if disk_bytes(pid) > before or waits_for_disk(pid):
                log.warning("store server is waiting for a slow disk", pipeline=self._pipeline, server=server.name)
            else:
                log.error(
                    "store server stopped responding and will be replaced",
                    pipeline=self._pipeline,
                    server=server.name,
                    seconds=self._answer_timeout_s,
                    error=str(error),
                )
                server.abandon()

    def close(self, timeout_s: float) -> None:
        """Stop the servers, and kill those that take longer than `timeout_s`."""
        deadline = Deadline(timeout_s)
        living = [server for server in self.servers if server is not None]
        self.servers = [None] * len(self.servers)
        for server in living:
            server.disconnect()
        for server in living:
            server.await_end(max(_MIN_CLOSE_S, deadline.left_s))
        self._forks.close()

    def sweep(self) -> None:
        """Remove sockets that killed drivers of this pipeline have left behind."""
        for socket in names.socket_folder().glob(f"{self._prefix}-*.sock"):
            owner = int(socket.stem.split("-")[1])
            if not runs(owner):
                socket.unlink(missing_ok=True)
