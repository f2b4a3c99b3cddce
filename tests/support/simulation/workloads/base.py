"""What the workloads share: a pipeline whose query `q` reads the topic `in`."""

import json
from dataclasses import dataclass

from pipelines.config import names
from tests.support.simulation.metastore import NAME
from tests.support.simulation.scheduler import SCHEDULER

KEYS = 6


@dataclass(frozen=True)
class Record:
    """A source record. `number` counts all of them. One that `is_bad` must become a dead letter."""

    number: int
    partition: int
    offset: int
    key: str
    value: bytes | None
    time_ms: int
    is_bad: bool

    @property
    def fields(self):
        return json.loads(self.value)


class Workload:
    """`sent` are the source's records, and `table` has the newest committed value of each key of the topic `out`."""

    operations = ("restart", "replace", "rescale", "rescale", "rewind", "restore", "restore", "reset", "collect")
    epilogues = ("changed_store", None)
    partition_counts = (1, 2, 2)
    dead_letter_topic = names.dead_letter_topic(NAME)

    def __init__(self, history):
        self.sent, self.table = [], {}
        self.lost = set()
        self._history, self._random = history, SCHEDULER.random
        self._partitions = self._random.choice(self.partition_counts)
        self._bad_share = self._random.choice([0, 0, 0.08])
        self._time_ms = 1_700_000_000_000
        history.cluster.create("in", self._partitions, {})

    def send(self, keys):
        """Send a record for each of these numbers. A key keeps its partition, so its results do not depend on timing."""
        for key in keys:
            self._time_ms += self._random.choice([1, 5_000, 30_000])
            if self._random.random() < self._bad_share:
                self._append(key, b"{poison %d" % len(self.sent), self._time_ms, is_bad=True)
            else:
                self._send(key)

    def _append(self, key, value, time_ms, *, is_bad=False):
        partition = key % self._partitions
        value = json.dumps(value).encode() if isinstance(value, dict) else value
        offset = self._history.cluster.partition("in", partition).append([(b"k%d" % key, value, time_ms, None)], None)
        self.sent.append(Record(len(self.sent), partition, offset, f"k{key}", value, time_ms, is_bad))

    def between(self, starts, ends):
        return [
            each
            for each in self.sent
            if each not in self.lost and starts.get(each.partition, 0) <= each.offset < ends.get(each.partition, 0)
        ]

    def state_of(self, log):
        """A stage's committed values by key, from its changelog."""
        partitions = self._history.cluster.topics[log.deployed.changelog_topic].partitions
        return {key: entry.value for each in partitions for key, entry in each.table(each.end).items()}

    def _send(self, key):
        raise NotImplementedError

    def deployment(self, version, tasks):
        """The statement that deploys this version of the pipeline. The first is 1."""
        raise NotImplementedError

    def rescaled(self, stages, tasks):
        """The query's `RescaledStage`s."""
        raise NotImplementedError

    def runner(self, stage):
        """What computes the stage; None if the driver makes that from the plan."""

    def check(self, triggers, outputs, chain):
        """Check the `outputs` of the last of these triggers, and the state that the stages of `chain` have after it."""
        raise NotImplementedError

    def check_reset(self):
        """Check the results after a reset."""

    def is_complete(self, triggers):
        """Whether nothing is left to do after these triggers, which have read all input."""
        return True


def good(*triggers):
    return [record for trigger in triggers for record in trigger if not record.is_bad]


def late_count(log):
    return sum(commit.get("order", {}).get("dropped", 0) for commit in log.commits.values())
