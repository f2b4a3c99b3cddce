"""Decides when a fault strikes, and injects those at failpoints and at requests to Kafka."""

import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path

from statestore.rocks.errors import translated
from tests.support.simulation import clients
from tests.support.simulation.clients import LATE, LOST_REPLY, LOST_REQUEST, REJECTED
from tests.support.simulation.cluster import Rejected
from tests.support.simulation.scheduler import SCHEDULER, travel

KILL, PAUSE, RIVAL = "kill", "pause", "rival driver"
KILL_SERVER, ZOMBIE = "kill of a store server", "zombie driver"
ABORT, HANG = "aborted batch", "endless hang of a query"
DISK_ERROR, LONG_PAUSE = "failed write to a store", "pause beyond the tombstones' retention"
LOST_COMMIT_REPLY = "no reply to a joint commit"
QUOTA = "throttled broker"
CUT_OFF = "no replies until the timeout"
STORAGE, STORAGE_REPLY = "storage error", "lost reply from storage"
RETRIED_TASK, FAILED_JOB, OUTAGE = "retried Spark task", "failed Spark job", "outage in user code"
COORDINATOR, COMPACTION, BAD_SNAPSHOT = "coordinator crash", "compaction", "damaged snapshot"
LOST_DISK, OLD_DISK, BAD_DISK = "lost disk", "disk loses writes", "damaged store"
_CHANCES = {
    # At a request.
    LOST_REQUEST: 0.03,
    LOST_REPLY: 0.03,
    LATE: 0.08,
    REJECTED: 0.06,
    CUT_OFF: 0.04,
    STORAGE: 0.02,
    STORAGE_REPLY: 0.02,
    # At the first visit of a failpoint. Later ones have less, so that rare steps get as many faults as frequent ones.
    KILL: 0.025,
    KILL_SERVER: 0.025,
    PAUSE: 0.02,
    RIVAL: 0.008,
    HANG: 0.15,
    # In a Spark job.
    RETRIED_TASK: 0.4,
    FAILED_JOB: 0.2,
    OUTAGE: 0.1,
    # At each tick of the history.
    COORDINATOR: 0.02,
    COMPACTION: 0.3,
    BAD_SNAPSHOT: 0.1,
    # At the start of a driver.
    LOST_DISK: 0.4,
    OLD_DISK: 0.5,
    BAD_DISK: 0.3,
}
# The steps of taking ownership, and those of a command that relies on having it.
_OWNING = ("driver.before-own", "driver.owned", "own.", "renew.", "Init", "rewrite.o", "generation.", "delivery.")
_IN_BATCH = ("driver.planned", "driver.job-done", "driver.all-committed", "delivery.before-write")


class Faults(clients.Network):
    """`struck` counts the faults by kind, and `reached` the visits of each failpoint and transactional request."""

    def __init__(self, cluster, trace):
        super().__init__(cluster)
        self.struck, self.reached = Counter(), Counter()
        self.is_on = False
        self.records_per_s = None
        self.start_rival = lambda: None
        self.on_point = lambda _point, _sender: None
        self._trace, self._random = trace, SCHEDULER.random
        # Each history has its own mix, so that frequent faults do not always hide rare ones.
        self.chances = {kind: most * self._random.choice([0, 0, 0.4, 1]) for kind, most in _CHANCES.items()}
        self.ambush = []
        self._held = []
        self._doomed = set()
        self._loses_commit_reply = set()
        self._cut_off_until = {}

    @property
    def has_damaged(self):
        return any(self.struck[kind] for kind in (BAD_DISK, BAD_SNAPSHOT, DISK_ERROR))

    def strikes(self, kind, about="", boost=1.0):
        if not self.is_on or self._random.random() >= self.chances[kind] * boost:
            return False
        self.count(kind, about)
        return True

    def count(self, kind, about=""):
        self.struck[kind] += 1
        self._trace.note(f"FAULT {kind} {about}")

    def end(self):
        """Inject no more faults. A quota stays."""
        self.is_on = False
        self.ambush = []
        self._cut_off_until.clear()
        self._loses_commit_reply.clear()
        for held in list(self._held):
            self._deliver(held)

    def reach(self, point, about=""):
        """Every failpoint and transactional request lets other threads run, and may kill or pause its process."""
        process = SCHEDULER.process
        if not process.threads:
            # A process that has exited only closes its stores.
            return
        SCHEDULER.require_alive()
        self._trace.note(f"{point} {about}")
        self.reached[point] += 1
        self.on_point(point, about)
        if fault := self._fault_at(process, point):
            self._inject(fault, process)
        travel()

    def _fault_at(self, process, point):
        if (process.program, point) in self._doomed:
            fault = KILL
        elif self.ambush and self.ambush[0][1] == point:
            fault, _ = self.ambush.pop(0)
        else:
            boost = self.reached[point] ** -0.7
            boosts = {
                KILL: boost,
                KILL_SERVER: boost,
                PAUSE: boost,
                RIVAL: boost * (10 if point.startswith(_OWNING) else 1),
                HANG: boost * (point in _IN_BATCH and bool(process.program.queries)),
            }
            return next((kind for kind, boost in boosts.items() if self.strikes(kind, point, boost)), None)
        self.count(fault, point)
        return fault

    def _inject(self, fault, process):
        family = process.program.processes
        if fault == KILL:
            for each in family:
                each.kill()
        elif fault == KILL_SERVER:
            (family[-1] if process is family[0] else process).kill()
        elif fault == LOST_COMMIT_REPLY:
            self._loses_commit_reply.add(process)
        elif fault == ABORT:
            process.program.abort()
        elif fault == HANG:
            # Only this thread: the heartbeats go on.
            process.program.has_hung = True
            threading.Event().wait()
        elif fault == DISK_ERROR:
            raise translated(
                OSError(self._random.choice(["IO error: No space left on device", "Corruption: a block"])), Path()
            )
        elif fault == LONG_PAUSE:
            process.pause(3)
        elif fault == PAUSE:
            self._pause(process, self._random.choice([1, 5, 15]) * self._random.random())
        else:
            # A rival races with the process. A zombie wakes up when its rival is some batches ahead.
            self._pause(process, self._random.choice([0.03, 0.3, 1]) * self._random.random() + 1.5 * (fault == ZOMBIE))
            self.start_rival()

    def kill_at(self, program, points):
        """Wait for up to a second until the program reaches one of these points, and kill it there."""
        self._doomed = {(program, point) for point in points}
        deadline = SCHEDULER.now + 1
        while program.process.code is None and SCHEDULER.now < deadline:
            SCHEDULER.sleep(0.01)
        self._doomed = set()

    def _pause(self, process, seconds):
        """Suspend one process, or a driver with its servers."""
        for each in [process] if self._random.random() < 0.5 else process.program.processes:
            each.pause(seconds)

    # The network.

    def caller(self):
        return SCHEDULER.process.program

    def quota(self, topic):
        return self.records_per_s if "changelog" in topic else None

    def travel(self):
        travel()

    def fate(self, api, sender):
        if not sender:
            return LOST_REQUEST if self.strikes(LOST_REQUEST, api, 0.3) else None
        self.reach(api, sender)
        for held in [each for each in self._held if each[0] == sender and self._random.random() < 0.25]:
            self._deliver(held)
        is_aimed = api == "EndTxn" and SCHEDULER.process in self._loses_commit_reply
        if is_aimed or (api == "EndTxn" and self.strikes(CUT_OFF, sender)):
            self._loses_commit_reply.discard(SCHEDULER.process)
            self._cut_off_until[SCHEDULER.process, sender] = SCHEDULER.now + self._random.choice([4.5, 4.5, 9])
        if SCHEDULER.now < self._cut_off_until.get((SCHEDULER.process, sender), 0):
            SCHEDULER.sleep(1)
            return LOST_REPLY
        kinds = (LOST_REQUEST, LOST_REPLY, LATE, *([REJECTED] if api == "Produce" else []))
        return next((kind for kind in kinds if self.strikes(kind, api, 2 if api == "EndTxn" else 0.5)), None)

    def hold(self, api, sender, request):
        self._held.append((sender, api, request))

    def _deliver(self, held):
        sender, api, request = held
        self._held.remove(held)
        self._trace.note(f"late {api} of {sender} arrives")
        with suppress(Rejected):
            request()
