"""Histories on a pool of three hosts with standby tasks. Hosts are also killed, cut off and drained."""

import json
import math
import os
import time
from contextlib import ExitStack
from functools import partialmethod
from unittest.mock import patch

from pipelines.driver.servers import rebalancer, standbys
from statestore.config import ServerConfig
from statestore.failpoints import FOLLOW_POINTS, MOVE_POINTS, PROMOTE_POINTS
from statestore.local.directories import OWNER
from statestore.local.directory_lock import FolderLock
from statestore.server import follower, protocol, service, transport
from tests.support.simulation import disks, flight
from tests.support.simulation.faults import KILL, PAUSE, RIVAL
from tests.support.simulation.history import History
from tests.support.simulation.programs import Program
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.standby_checks import StandbyChecks
from tests.support.simulation.trace import require
from tests.support.simulation.workloads.base import KEYS

_POINTS = (*FOLLOW_POINTS, *PROMOTE_POINTS, *MOVE_POINTS[:-1], "recover.in-replay")


class Host:
    """A machine with a standalone store server. `openers` has the driver that asked it to open each task and epoch."""

    def __init__(self, settings):
        self.settings, self.address = settings, f"tls://{settings.home.name}:1"
        self.openers = {}
        self.start()

    def start(self):
        self.service, self.responses = None, []
        self.process = Program(self.settings, self._serve).process
        self.process.on_exit.append(self._disconnect)
        self.process.program.host = self

    def _serve(self, settings):
        options = {"snapshots": settings.snapshot_config(), "uncommitted": settings.uncommitted_config()}
        rocks = settings.rocks_config()
        self.service = service.StoreServer(
            ServerConfig(self.address, self.address, settings.kafka_config(), rocks, states=settings.states, **options)
        )
        time.sleep(math.inf)

    def _disconnect(self):
        for response in self.responses:
            response.put(flight.flight.FlightUnavailableError("connection reset"))

    @property
    def is_up(self):
        return self.service is not None and self.process.code is None

    @property
    def tasks(self):
        return self.service._tasks.all() if self.is_up else []

    def shakes_hands(self, timeout_s):
        time.sleep(min(timeout_s, max(0, self.process.paused_until - SCHEDULER.now)))
        return self.is_up and self.process.paused_until <= SCHEDULER.now


class _Client(flight.Client):
    def do_action(self, action, timeout_s):
        if action[0] == "open":
            command = protocol.loads(action[1])
            key = command["task"]["batches_topic"], command["task"]["number"], command["epoch"]
            self._server.openers[key] = SCHEDULER.process.program
        return super().do_action(action, timeout_s)


def _lock_at_simulated_time(lock, create, folder, *owner):
    create(lock, folder, *owner)
    os.utime(folder.with_name(folder.name + OWNER), (time.time(), time.time()))


class PoolHistory(History):
    def __init__(self, seed, folder):
        super().__init__(seed, folder)
        hosts = [Host(self.machines[0].model_copy(update={"home": folder / name})) for name in "xyz"]
        self.hosts = {host.address: host for host in hosts}
        pooled = {
            "store_server_addresses": list(self.hosts),
            "standby_replicas": self._random.choice([0, 1, 1, 1, 2]),
            "store_server_timeout_s": 2.0,
            "store_server_rejoin_s": self._random.choice([1, 30]),
        }
        self.machines[:] = [each.model_copy(update=pooled) for each in self.machines]
        self.audits.servers = self.hosts.values
        self._checks = StandbyChecks(self)
        self._check_commit, self.cluster.on_commit = self.cluster.on_commit, self._on_commit

    def is_in_standby_round(self):
        return self._checks.is_following()

    def run(self):
        patches = (
            (transport, "client", lambda address: _Client(self.hosts[address])),
            (transport, "server_arguments", lambda _address: {}),
            (transport, "shakes_hands", lambda address, timeout_s: self.hosts[address].shakes_hands(timeout_s)),
            (FolderLock, "__init__", partialmethod(_lock_at_simulated_time, FolderLock.__init__)),
            (standbys, "_INTERVAL_S", self._random.choice([0.4, 1])),
            (follower, "_RENEW_S", 1 if self.has_short_retention else 60),
            (rebalancer, "_RETRY_S", 2),
            *self._checks.patches(),
        )
        with ExitStack() as patched:
            for each in patches:
                patched.enter_context(patch.object(*each))
            super().run()

    def _on_commit(self, transaction):
        """The ledger knows drivers. A server of the pool writes for the driver that had it open the task."""
        if (host := getattr(transaction.writer, "host", None)) is not None:
            for place, entries in transaction.records.items():
                if entries[-1].key == b"position":
                    transaction.writer = host.openers.get((*place, json.loads(entries[-1].value)["epoch"]))
                    require(transaction.writer is not None, f"{host.address} has committed a task that it did not open")
        self._check_commit(transaction)

    def _round(self, number):
        """After each round, a server with tasks is lost or drained while records arrive."""
        super()._round(number)
        draw, faults = self._random, self.faults
        self.wait(draw.random())
        if not (faults.is_on and (owners := [host for host in self.hosts.values() if host.tasks])):
            return
        self.workload.send(draw.choices(range(KEYS), k=3))
        faults.ambush = [(draw.choice([KILL, KILL, PAUSE, RIVAL]), draw.choice(_POINTS))]
        self.wait(draw.random())
        host, fault = draw.choice(owners), draw.choice(["killed host", "silent host", "drained host"])
        faults.count(fault, host.address)
        if fault == "killed host":
            host.process.kill()
        elif fault == "silent host":
            host.process.pause(3.5)
        else:
            for each in (each for each in self.hosts.values() if each.is_up):
                each.service.act("drain", {"drained": each is host})
        self.wait(3)

    def _disturb(self):
        super()._disturb()
        for host in self.hosts.values():
            if host.process.has_exited and self._random.random() < 0.25:
                disks.disturb(host.settings, self.faults)
                host.start()
        self._checks.serves_no_read()

    def _on_point(self, point, sender):
        super()._on_point(point, sender)
        self._checks.writes_nothing(point, sender)
