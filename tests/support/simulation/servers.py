"""Runs the real store servers as simulated processes."""

import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

from pyarrow.flight import FlightUnavailableError

from pipelines.driver.servers import local_servers
from pipelines.engine import state_access
from statestore.server import protocol, service, transport
from statestore.server.client_pool import IN_PROCESS, ClientPool
from tests.support.simulation import flight
from tests.support.simulation.scheduler import SCHEDULER

_StoreServer = service.StoreServer


class Server:
    """A store server, with the methods of the `Popen` that its driver holds."""

    pid = 0

    def __init__(self, config, driver):
        self.service = None
        self.responses = []
        name = f"{driver.process.name}.{len(driver.servers)}"
        self.process = SCHEDULER.launch(name, driver, lambda: setattr(self, "service", service.StoreServer(config)))
        self.process.on_exit.append(self._disconnect)
        self.kill = self.process.kill
        self.stdin = SimpleNamespace(close=lambda: SCHEDULER.spawn(self._shut_down, self.process))

    @property
    def tasks(self):
        return [] if self.service is None or self.process.code is not None else self.service._tasks.all()

    def _shut_down(self):
        self.service.close_tasks()
        self.kill(0)

    def _disconnect(self):
        for response in self.responses:
            response.put(FlightUnavailableError("connection reset"))

    @property
    def returncode(self):
        return self.process.code if self.process.has_exited else None

    def poll(self):
        return self.returncode

    def wait(self, timeout=60):
        deadline = SCHEDULER.now + timeout
        while self.returncode is None:
            if SCHEDULER.now >= deadline:
                raise subprocess.TimeoutExpired("store server", timeout)
            time.sleep(0.05)
        return self.returncode


class Embedded:
    """The store server inside a driver's process, as Flight's model and the audits see it."""

    def __init__(self, service):
        self.service, self.process, self.responses = service, SCHEDULER.process, []
        self.process.on_exit.append(lambda: Server._disconnect(self))

    tasks = Server.tasks


def connect(sockets: Path):
    """Connect the processes that are started from now on. Their socket files go into the directory `sockets`."""
    listening = {}

    def start(_forks, line, _log_file):
        config, driver = service.config_from_fields(protocol.loads(line)), SCHEDULER.process.program
        SCHEDULER.require_alive()
        Path(config.address).touch()
        server = listening[config.address] = Server(config, driver)
        driver.servers.append(server)
        while server.service is None and server.process.code is None:
            time.sleep(0.01)
        return server

    def embed(config):
        Path(config.address).touch()
        server = listening[config.address] = Embedded(_StoreServer(config))
        SCHEDULER.process.program.embedded.append(server)
        return server.service

    service.StoreServer = lambda config: (embed if config.is_embedded else _StoreServer)(config)
    IN_PROCESS.clear()
    local_servers.start_server = start
    local_servers.os = SimpleNamespace(getpid=lambda: len(SCHEDULER.processes))
    local_servers.names.socket_folder = lambda: sockets
    service.os = SimpleNamespace(getpid=lambda: 0, _exit=lambda code: SCHEDULER.process.kill(code))
    transport.client = lambda address: flight.Client(listening[str(address)])
    transport.options = lambda _address, timeout_s: timeout_s
    state_access._CLIENTS = ClientPool()
