"""Follows the query's position, and has the workload check the results of each trigger as soon as it ends.

In a query without triggers, each batch counts as one.
"""

from tests.support.simulation.ledger import offsets_of
from tests.support.simulation.trace import require, require_equal


class Results:
    """`triggers_at` has, for each batch that ended a trigger and was not undone, the records of all triggers up to it.

    floor: the oldest batch to which the query can be rewound.
    going_to: the batch to which a command is about to take the query back; with `is_reset`, by a reset.
    """

    def __init__(self, workload):
        self.triggers_at = {-1: ()}
        self.floor = 0
        self.going_to = None
        self.is_reset = False
        self._workload = workload
        self._outputs, self._dead_letters = [], []
        # The number, end offsets and time of the trigger that has begun, and the number of the one before.
        self._trigger, self._last_number = None, -1

    @property
    def triggers(self):
        return self.triggers_at[max(self.triggers_at)]

    @property
    def ends(self):
        return {record.partition: record.offset + 1 for trigger in self.triggers for record in trigger}

    @property
    def is_complete(self):
        return sum(map(len, self.triggers)) + len(self._workload.lost) == len(
            self._workload.sent
        ) and self._workload.is_complete(self.triggers)

    def on_planned(self, planned):
        if "trigger" in planned["marks"]:
            trigger = planned["marks"]["trigger"], planned["trigger_ends"], planned["processing_ms"]
            require_equal(trigger, self._trigger or trigger, "the trigger that a batch continues")
            require(trigger[0] > self._last_number, "a trigger's number was used again")
            self._trigger = trigger

    def on_records(self, transaction):
        self._outputs += _entries(transaction, "out")
        self._dead_letters += _entries(transaction, self._workload.dead_letter_topic)
        self.on_corrections(transaction)

    def on_corrections(self, transaction):
        self._workload.table |= {entry.key: entry.value for entry in _entries(transaction, "out")}

    def on_read(self, planned):
        """The first stage has finished a batch."""
        records = self._workload.between(offsets_of(planned, "start"), offsets_of(planned))
        found, self._dead_letters = sorted(entry.value for entry in self._dead_letters), []
        require_equal(found, sorted(each.value for each in records if each.is_bad), "the dead letters")

    def on_done(self, chain):
        """The last stage has finished a batch."""
        if self._trigger and any({"partial", "pending"} & log.done["progress"].keys() for log in chain):
            return
        planned = chain[0].planned
        if self._trigger:
            ends = {int(partition): end for partition, end in self._trigger[1].items() if end}
            require_equal(offsets_of(planned), ends, "the end of a trigger")
        self.triggers_at[planned["batch"]] = (*self.triggers, self._workload.between(self.ends, offsets_of(planned)))
        self._workload.check(self.triggers, self._outputs, chain)
        self._end_trigger()

    def on_rewritten(self, planned):
        self._dead_letters = []
        if "repeat" in planned["marks"]:
            # A rollback must not show in the results.
            return
        self.triggers_at = {batch: each for batch, each in self.triggers_at.items() if batch <= self.going_to}
        self.triggers_at[planned["batch"]] = self.triggers
        require_equal(offsets_of(planned), self.ends, "the offsets after a rewind or reset")
        if self.is_reset:
            self.floor = planned["batch"]
            self._workload.check_reset()
        require_equal(planned["floor"], self.floor, "the oldest batch for a rewind")
        self.going_to = None
        self._end_trigger()

    def _end_trigger(self):
        self._last_number = self._trigger[0] if self._trigger else self._last_number
        self._trigger, self._outputs = None, []


def _entries(transaction, topic):
    return [entry for (name, _), entries in transaction.records.items() if name == topic for entry in entries]
