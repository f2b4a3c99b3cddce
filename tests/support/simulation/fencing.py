"""Checks that a replaced driver and its servers leave the transactional ids to their successor."""

import math
from weakref import WeakKeyDictionary

from pipelines.config import names
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import require


class FencingChecks:
    """A process can be replaced between its check and its `InitProducerId`. It must then not use the id."""

    def __init__(self, ledger):
        self._ledger = ledger
        # By thread: the time of its latest step, and of the step before it checked that it is the owner.
        self._stepped_at, self._checked_after = WeakKeyDictionary(), WeakKeyDictionary()
        self._taken_at = {}

    def on_point(self, point, sender):
        thread, program = SCHEDULER.current, SCHEDULER.process.program
        if point.endswith(".before-init"):
            self._checked_after[thread] = self._stepped_at.get(thread, thread.started_at)
        elif point == "InitProducerId":
            self._taken_at.pop((program, sender), None)
            if thread in self._checked_after:
                self._taken_at[program, sender] = SCHEDULER.now
                is_unaware = self._checked_after.pop(thread) < self._replaced_at(program, sender)
                require(is_unaware, f"a replaced driver takes {sender} back")
        elif point == "AddPartitionsToTxn":
            is_owner = self._taken_at.get((program, sender), 0) < self._replaced_at(program, sender)
            require(is_owner, f"a replaced driver uses {sender}, which it has taken back")
        self._stepped_at[thread] = SCHEDULER.now

    def _replaced_at(self, program, sender):
        for log in self._ledger.logs:
            if sender.rpartition("-")[0] == names.group(log.deployed.pipeline, log.deployed.stage.name):
                return log.replaced_at.get(program, math.inf)
        return math.inf
