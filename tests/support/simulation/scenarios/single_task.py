"""Lets a scenario act as the driver and the workers of one task."""

import pyarrow as pa

from pipelines.driver.batch_log import BatchLogWriter
from statestore.config import RocksConfig, UncommittedConfig
from statestore.layouts import timestamped
from statestore.log.batch_log import Done, Planned
from statestore.server.snapshotter import Snapshotter
from statestore.server.staging import ADDRESSED, DELETED, EMIT_NOTHING
from statestore.server.task import Task
from statestore.snapshots.service import Snapshots
from statestore.store import Isolation
from tests.support.simulation.audits import stored_form
from tests.support.simulation.scheduler import SCHEDULER


class Crash(BaseException):
    """Interrupts a call at a failpoint."""


def rows_of(*rows):
    return pa.RecordBatch.from_pylist([{"time_ms": 1, "emit": EMIT_NOTHING, **row} for row in rows], ADDRESSED)


def changes(letters):
    """Rows that give each of these keys a new value. A capital letter deletes its key."""
    states = (DELETED if each.isupper() else timestamped.pack(SCHEDULER.random.randbytes(8), 1) for each in letters)
    return rows_of(*({"key": key.encode(), "state": each} for key, each in zip(letters.lower(), states, strict=True)))


class SingleTask:
    """Deploys the pipeline, and opens its `task` on the machine `a`. `batch` is the next one."""

    def __init__(self, world, bytes_max=2**27):
        world.deploy()
        (self.deployed,) = world.chain
        self.changelog = world.cluster.partition(self.deployed.changelog_topic, 0)
        self.commits = world.cluster.partition(self.deployed.batches_topic, 0)
        self.batch = 0
        self._world, self._uncommitted = world, UncommittedConfig(bytes_max=bytes_max)
        self._snapshots = Snapshots(world.settings.snapshot_config())
        self.own()
        self.open()

    def own(self):
        """Start a new driver."""
        self.log = BatchLogWriter(self.deployed, self._world.settings.kafka_config(), attempts=3)
        self.batch = self.log.own().finished.batch + 1

    def open(self, machine="a"):
        """Open the task on a new server, and check its store. Returns the name of the recovery's strategy."""
        settings = self._world.machines[machine]
        (spec,) = self.deployed.task_specs(settings.states)
        options = {"transactions": True, "snapshots": self._snapshots, "uncommitted": self._uncommitted}
        self.task = Task(spec, self.log.epoch, settings.kafka_config(), RocksConfig(), **options)
        opened = self.task.open()
        self.check()
        assert (spec.folder / "CURRENT").exists(), "the open store has lost its files"
        return opened.plan.way.value

    def reopen(self, machine="a"):
        self.task.close()
        return self.open(machine)

    def check(self):
        expected = stored_form(self.changelog, self.changelog.end)
        for isolation in Isolation:
            assert dict(self.task.entries(None, None, isolation)) == expected

    def begin(self, rows, attempt=0, **options):
        staged = self.task.begin_stage(batch=self.batch, attempt=attempt, token=self.task.token, **options)
        staged.add(rows)
        return staged

    def stage(self, rows, attempt=0, **options):
        self.task.close_stage(self.begin(rows, attempt, **options))

    def commit(self, attempt=0):
        return self.task.commit(batch=self.batch, attempt=attempt, plan=self.log.hash)

    def run(self, *batches):
        """Finish a batch with each of these `changes`. The task has no part in one without any."""
        for letters in batches:
            if letters:
                self.stage(changes(letters))
                assert self.commit()
            self.log.finish(Planned(self.batch, self.log.hash, ()), Done(self.batch))
            self.batch += 1

    def snapshot(self):
        """Take a snapshot, and return its manifest's key."""
        Snapshotter(self._snapshots.config, list).take(self.task)
        return self.task.repository.layout.manifest(self.task.committed_batch)
