"""One seed's history: a pipeline gets input and commands while faults strike, and must catch up once they have stopped."""

import math
import random
import secrets
import time
import traceback
from functools import partial

import structlog

from pipelines.delivery.sql import parquet
from pipelines.delivery.stage import DELIVERY
from pipelines.metastore.statement import start_pipeline
from pipelines.undo import on_engine
from statestore.snapshots import service as snapshot_service
from tests.support.simulation import ambushes, clients, epilogues, errors, servers, thresholds
from tests.support.simulation.audits import Audits
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.disasters import Disaster
from tests.support.simulation.faults import BAD_SNAPSHOT, COMPACTION, COORDINATOR, QUOTA, Faults
from tests.support.simulation.fencing import FencingChecks
from tests.support.simulation.ledger import Ledger
from tests.support.simulation.metastore import NAME, Metastore
from tests.support.simulation.objects import Objects, damage_snapshot
from tests.support.simulation.operations import Operator
from tests.support.simulation.results import Results
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.supervisor import Supervisor
from tests.support.simulation.trace import Trace, Violation, require
from tests.support.simulation.workloads.base import KEYS
from tests.support.simulation.workloads.script import Script
from tests.support.simulation.workloads.sql import Copies, Groups, Windows

# Consecutive seeds take these in turn.
WORKLOADS = (Script, Windows, Script, Groups, Script, Windows, Script, Copies)
# How long the pipeline gets to catch up after the last fault has begun.
RECOVERY_S = 180.0
# So many failpoints and transactional requests without a fault or a finished batch are a livelock.
_STALLED_STEPS = 2500
_ROUNDS = 4
_TICK_S = 0.2


class History:
    """Holds the simulated world. Its machines' disks are in `folder`."""

    takes_points = True

    def __init__(self, seed, folder):
        reset(seed)
        draw = self._random = SCHEDULER.random
        settings = thresholds.draw(draw)
        self._ending = None if seed % 3 else Disaster.KINDS[seed // 3 % len(Disaster.KINDS)]
        if self._ending in ("backup", "stores", "changelog start"):
            settings = thresholds.prefer_snapshots(settings)
        self._is_throttled = seed % 11 == 1
        if self._is_throttled:
            settings = thresholds.underestimate_commits(settings)
        self.records_max = 4 if seed % 11 == 6 else math.inf
        if self.records_max < settings.small_batch_records:
            # A batch that the driver has partly committed cannot shrink, so it must fit into a Spark job too.
            settings = settings.model_copy(update={"small_batch_records": self.records_max})
        self.machines = [settings.model_copy(update={"home": folder / name}) for name in "abc"]
        self.has_short_retention = draw.random() < 0.2 or self._ending == "tombstones"
        self.had_rivals = self.has_begun_faults = False
        # The finished batches of all stages, and the steps that had been taken when the last one was.
        self._progress = 0, 0
        self.trace = Trace()
        self.cluster = Cluster(partial(draw.expovariate, draw.choice([50, 1000, 1000])))
        self.faults = Faults(self.cluster, self.trace)
        self.snapshots, self.lake = Objects(self.faults), Objects(self.faults)
        self.workload = WORKLOADS[seed % len(WORKLOADS)](self)
        self.results = Results(self.workload)
        self.ledger = Ledger(self.cluster, self.results)
        self.metastore = Metastore(self.machines[0], self.faults, _checking(self.ledger.on_definition))
        self.supervisor = Supervisor(self)
        self.operator = Operator(self)
        self.audits = Audits(self)
        self.disaster = Disaster(self)
        self._fencing = FencingChecks(self.ledger)
        self._connect(folder)

    def _connect(self, folder):
        connect(self, folder)
        self.cluster.on_commit = _checking(self.ledger.on_commit)
        self.trace.on_log = partial(errors.check_log, self)
        self.faults.start_rival = self._start_rival
        self.faults.on_point = _checking(self._on_point)

    def run(self):
        """Raises `Violation`."""
        try:
            self._deploy()
            for number in range(_ROUNDS // 2 if self._ending or self._is_throttled else _ROUNDS):
                self._round(number)
            self.faults.end()
            self.catch_up()
            if self._ending and not self.disaster.has_stopped:
                self.disaster.strike(self._ending)
            else:
                self.workload.send(range(KEYS))
                self.catch_up()
            self.wait(2, until=lambda: all(each.paused_until + 0.3 < SCHEDULER.now for each in SCHEDULER.processes))
            epilogue = self._random.choice(self.workload.epilogues)
            if epilogue and not (self._ending or self.disaster.has_stopped):
                getattr(epilogues, epilogue)(self)
            self._require_no_violation()
        finally:
            self.faults.struck["transaction timeout"] = self.cluster.timeouts
            self.kill_all()

    def _deploy(self):
        if self.has_short_retention:
            self.cluster.defaults["delete.retention.ms"] = "2000"
        if self._is_throttled:
            self.faults.records_per_s = self._random.choice([2, 4])
            self.faults.count(QUOTA)
        self.audits.topics()
        self.metastore.execute(self.workload.deployment(1, self.machines[0].tasks))
        self.metastore.execute(start_pipeline(NAME))
        if self._is_throttled:
            self.workload.send([*range(KEYS)] * 2)
            self.catch_up()

    def _round(self, number):
        """Send some records, and maybe begin an operation. Most histories build some state before their first fault."""
        draw = self._random
        self.faults.is_on = self.has_begun_faults = number > 0 or draw.random() < 0.25
        self.workload.send(draw.choices(range(KEYS), k=draw.choice([1, 3, 6, 10])))
        has_operation = number and not self.operator.is_busy and draw.random() < 0.55
        operation = draw.choice(self.workload.operations) if has_operation else None
        if self.faults.is_on and not self.operator.is_busy:
            has_sink = self.ledger.chain[-1].deployed.stage.kind == DELIVERY
            may_embed = any(driver.embedded for driver in self.supervisor.drivers)
            self.faults.ambush = ambushes.draw(draw, operation, has_sink=has_sink, may_embed=may_embed)
        if operation:
            self.wait(draw.choice([0, 0.7]) * draw.random())
            self.operator.begin(operation)
        self.wait(draw.choice([2, 6]), until=self._is_caught_up)
        self.wait(draw.choice([0, 0, 1.5]))

    @property
    def may_lack_past(self):
        """Whether a rewind may be unable to prove what the stores held at an earlier batch."""
        topics = (self.cluster.topics[log.deployed.batches_topic] for log in self.ledger.chain)
        has_gaps = any(each.lone_markers > 1 for topic in topics for each in topic.partitions)
        return has_gaps or self.has_short_retention or self.faults.struck[COMPACTION] > 0

    def is_in_standby_round(self):
        """Whether the current thread brings a standby up to date. Only a pool has standbys."""
        return False

    def _is_caught_up(self):
        return not self.operator.is_busy and self.ledger.is_settled and self.results.is_complete

    def catch_up(self):
        if not self.wait(RECOVERY_S, until=lambda: self.disaster.has_stopped or self._is_caught_up()):
            raise Violation(f"the pipeline has not caught up {RECOVERY_S:.0f} s after the last fault")

    def wait(self, seconds, until=lambda: False):
        """Let the world run. Returns whether `until` has come true in time."""
        deadline, is_true = SCHEDULER.now + seconds, False
        while SCHEDULER.now < deadline and not is_true:
            self._disturb()
            self.supervisor.tick()
            self.operator.tick()
            time.sleep(min(_TICK_S, deadline - SCHEDULER.now))
            self.audits.stores()
            self.audits.snapshots()
            self.audits.topics()
            is_true = until()
            self._require_no_violation()
        return is_true

    def _require_no_violation(self):
        steps = self.faults.reached.total()
        if self.faults.is_on or self.ledger.batches_done > self._progress[0]:
            self._progress = self.ledger.batches_done, steps
        require(steps < self._progress[1] + _STALLED_STEPS, "the pipeline is busy, but finishes no batch")
        if SCHEDULER.crashes:
            raise Violation(SCHEDULER.crashes[0])

    def _disturb(self):
        faults = self.faults
        if faults.strikes(COORDINATOR):
            self.cluster.coordinator_down_until = SCHEDULER.now + self._random.uniform(0, 7)
        if faults.strikes(COMPACTION):
            self.compact()
        if self.snapshots.stored and faults.strikes(BAD_SNAPSHOT):
            damage_snapshot(self.snapshots.stored)

    def compact(self):
        for name in self.cluster.topics:
            if self._random.random() < 0.6:
                self.cluster.compact(name, active=self._random.choice([0, 0, 8]))

    def _start_rival(self):
        """During a rescale, that may be a user who starts the pipeline."""
        self.had_rivals = True
        self.workload.send([self._random.randrange(KEYS)])
        if self.metastore.row.next_queries and self._random.random() < 0.3:
            self.supervisor.start_command(lambda settings: self.supervisor.start(settings, self.metastore, NAME))
        else:
            self.supervisor.start_driver()

    def _on_point(self, point, sender):
        self.had_rivals |= len(self.supervisor.drivers) > 1
        if point.startswith(("driver.", "chain.", "delivery.")):
            self.audits.stores()
        if point == "undelivered.rolled-back":
            require(SCHEDULER.process.program in self.ledger.rewriters, "a rollback has ended without committing")
        self._fencing.on_point(point, sender)

    def on_exit(self, program):
        self.trace.note(f"{program.process.name} has exited: {program.process.code} {type(program.error).__name__}")
        if program.error is not None:
            self.trace.lines.append(f"{'':16} {program.error}")
        errors.check_exit(self, program)

    def kill_all(self):
        SCHEDULER.kill_all()


def reset(seed):
    SCHEDULER.reset(seed)
    # For the jitter of retries, and the names of leases.
    random.seed(seed)
    secrets.token_hex = lambda size: random.randbytes(size).hex()


def connect(world, folder):
    """Have the product use this world's log, network and object storage."""
    structlog.configure(processors=[world.trace.log])
    clients.connect(world.faults)
    servers.connect(folder)
    snapshot_service.open_objects = lambda _config: world.snapshots
    parquet.open_objects = lambda _config: world.lake
    # Backfill requests are in the database, which the simulation leaves out.
    on_engine.backfills_since = lambda *_: ()


def _checking(check):
    """Wrap a check that runs in one of the product's threads, so that the product cannot catch its errors."""

    def run(*arguments):
        try:
            check(*arguments)
        except Exception:
            require(False, traceback.format_exc())

    return run
