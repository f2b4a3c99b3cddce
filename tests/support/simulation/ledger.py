"""Checks each transaction that Kafka commits against the rules of the commit protocol.

It parses the records itself, so that a bug in the product's reader cannot hide one in its writer.
"""

import json
import time
from dataclasses import dataclass, field, replace

from pipelines.config import names
from pipelines.metastore.deploy import DeployedStage, deployed_stages
from statestore.checksums.checksum import digest_of
from tests.support.simulation.audits import stored_form
from tests.support.simulation.trace import require, require_equal

# What a retry of a partly committed batch must keep.
_FIXED = ("plan", "ranges", "refused", "processing_ms", "marks", "trigger_ends")
# A rewind leaves these fields out of its record of the finished batch.
_EMPTY_DONE = {"progress": {}, "ends": []}


def offsets_of(planned, side="end"):
    """A plan's offsets by partition, without those that are 0."""
    return {each["partition"]: each[side] for each in planned["ranges"] if each[side]}


@dataclass
class StageLog:
    """The committed contents of one batches topic. `owners` are the programs that have started, by epoch."""

    deployed: DeployedStage
    owners: dict = field(default_factory=dict)
    planned: dict = field(default_factory=lambda: {"batch": -1, "ranges": [], "marks": {}, "processing_ms": 0})
    done: dict = field(default_factory=lambda: {"batch": -1})
    commits: dict = field(default_factory=dict)
    replaced_at: dict = field(default_factory=dict)
    # The tasks of which Kafka has lost a commit.
    lost_tasks: set = field(default_factory=set)

    def batch_of(self, task):
        return self.commits[task]["batch"] if task in self.commits else -1

    @property
    def owner(self):
        return self.owners[max(self.owners)] if self.owners else None


class Ledger:
    """`logs` are those of the pipeline's present stages, and `chain` those of its query `q`."""

    def __init__(self, cluster, results):
        self.logs, self.chain = [], []
        self._cluster, self._results = cluster, results
        self.batches_done = 0
        self.rewriters = set()
        self._by_topic = {}

    @property
    def is_settled(self):
        """Whether every stage has finished the newest batch."""
        return len({record["batch"] for log in self.chain for record in (log.planned, log.done)}) == 1

    @property
    def is_half_rewritten(self):
        return self.chain[-1].done["batch"] > self.chain[0].planned["batch"]

    @property
    def is_partly_committed(self):
        """Whether only some tasks of a stage have committed its unfinished batch."""
        return any(
            {log.batch_of(task) > log.done["batch"] for task in range(log.deployed.stage.tasks)} == {False, True}
            for log in self.chain
        )

    @property
    def has_lost_rollback_point(self):
        """Whether the newest trigger spans a rescale, or Kafka no longer has a value that it has overwritten."""
        for log in self.chain:
            point = log.planned.get("rollback")
            if point is None:
                continue
            if log.planned["floor"] > max(0, point["batch"]):
                return True
            for number, task in enumerate(point["tasks"]):
                changelog = self._cluster.partition(log.deployed.changelog_topic, number)
                needed = {entry.offset for entry in changelog.table(task["offset"]).values()}
                if not needed <= {entry.offset for entry in changelog.entries}:
                    return True
        return False

    def on_definition(self, row):
        stages = deployed_stages(row)
        for each in [*stages, *deployed_stages(replace(row, queries=list(row.next_queries)))]:
            self._by_topic.setdefault(each.batches_topic, StageLog(each)).deployed = each
        before, self.logs = self.logs, [self._by_topic[each.batches_topic] for each in stages]
        self.chain = [log for log in self.logs if log.deployed.stage.query == "q"]
        for old, new in zip(before, self.logs, strict=False):
            if old is not new:
                require_equal(_EMPTY_DONE | new.done, _EMPTY_DONE | old.done, "the finished batch after a rescale")
                require_equal(offsets_of(new.planned), offsets_of(old.planned), "the offsets after a rescale")
                require_equal(new.planned.get("floor", -1), new.done["batch"], "the oldest batch for a rewind")
                self._results.floor = max(0, new.done["batch"])

    def on_commit(self, transaction):
        topics = {topic for topic, _ in transaction.records}
        log = next((log for topic, log in self._by_topic.items() if topic in topics), None)
        if log is None:
            groups = {group for group, *_ in transaction.offsets}
            for each in self.logs:
                if names.group(each.deployed.pipeline, each.deployed.stage.name) in groups:
                    self._require_group_offsets(each, transaction)
                    require_equal(each.done["batch"], each.planned["batch"], "the batch of the group's offsets")
            in_use = {
                name for each in self.logs for name in (each.deployed.changelog_topic, each.deployed.stage.output.topic)
            }
            require(topics.isdisjoint(in_use), f"records of {sorted(topics)} were committed without a commit record")
            return
        written = {
            number: entries
            for (topic, number), entries in transaction.records.items()
            if topic == log.deployed.batches_topic
        }
        of_driver = {entry.key.decode(): entry for entry in written.pop(log.deployed.stage.tasks, [])}
        commits = {task: json.loads(entries[-1].value) for task, entries in written.items()}
        planned, done = (json.loads(of_driver[key].value) if key in of_driver else None for key in ("planned", "done"))
        if "driver" in of_driver:
            log.replaced_at[log.owner] = time.monotonic()
            log.replaced_at.pop(transaction.writer, None)
            log.owners[of_driver["driver"].offset] = transaction.writer
        elif of_driver and log.owners:
            require(log.owner is transaction.writer, f"a driver has written {list(of_driver)} after it was replaced")
        if "summary" in of_driver:
            epoch = -1 if "driver" in of_driver else max(log.owners)
            require_equal(json.loads(of_driver["summary"].value)["epoch"], epoch, "the epoch of a summary")
        if planned and done:
            self._rewritten(log, planned, done, commits, transaction)
        elif planned:
            self._planned(log, planned)
        elif done:
            self._done(log, done, transaction)
        elif commits:
            require(log.done["batch"] < log.planned["batch"], "a task has committed a batch that was done")
            self._results.on_records(transaction)
        for task, commit in commits.items():
            self._committed(log, task, commit, transaction)

    def _planned(self, log, planned):
        last, log.planned = log.planned, planned
        require(any(log is each for each in self.logs), "a batch was planned in a replaced generation")
        require_equal(planned["floor"], last.get("floor", 0), "the oldest batch for a rewind")
        require_equal(planned["batch"], log.done["batch"] + 1, "the planned batch")
        require(planned["processing_ms"] >= max(1, last["processing_ms"]), "the processing time has gone back")
        is_again = planned["batch"] == last["batch"]
        require_equal(offsets_of(planned, "start"), offsets_of(last, "start" if is_again else "end"), "a batch's start")
        if any(commit["batch"] == planned["batch"] for commit in log.commits.values()):
            require_equal(*([each.get(name) for name in _FIXED] for each in (planned, last)), "a partly committed plan")
        if log is self.chain[0]:
            require(self.chain[-1].done["batch"] >= log.done["batch"], "a batch was planned before the last was done")
            self._results.on_planned(planned)
        elif log.deployed.stage.upstream:
            require_equal(planned["processing_ms"], self.chain[0].planned["processing_ms"], "a later stage's time")

    def _done(self, log, done, transaction):
        last, log.done = log.done, done
        self.batches_done += done["batch"] > last["batch"]
        require_equal(done["batch"], log.planned["batch"], "the finished batch")
        if transaction.offsets:
            self._require_group_offsets(log, transaction)
        if done["batch"] > last["batch"] and log is self.chain[0]:
            self._results.on_read(log.planned)
        if done["batch"] > last["batch"] and log is self.chain[-1]:
            self._results.on_done(self.chain)

    def _require_group_offsets(self, log, transaction):
        group = names.group(log.deployed.pipeline, log.deployed.stage.name)
        ends = {(group, each["topic"], each["partition"]): each["end"] for each in log.planned["ranges"]}
        require_equal(transaction.offsets, ends, "the consumer group's offsets")

    def _rewritten(self, log, planned, done, commits, transaction):
        """A rewind, a reset, a rollback, or the load of a new generation."""
        require(planned["batch"] == done["batch"] > log.planned["batch"], "a rewrite has reused a batch number")
        require_equal(len(commits), log.deployed.stage.tasks, "the commit records of a rewrite")
        log.planned, log.done = planned, done
        if log.owners:
            self._require_group_offsets(log, transaction)
            self._results.on_corrections(transaction)
        if log is self.chain[0]:
            require(self.is_settled, "a rewrite has left the stages at different batches")
            self.rewriters.add(transaction.writer)
            self._results.on_rewritten(planned)

    def _committed(self, log, task, commit, transaction):
        last, log.commits[task] = log.commits.get(task), commit
        name = f"{log.deployed.stage.name}-{task}"
        require(task not in log.lost_tasks, f"{name} has committed after Kafka lost its records")
        if last is not None:
            require(commit["batch"] > last["batch"], f"{name} has committed batch {commit['batch']} again")
            require(commit["epoch"] >= last["epoch"], f"{name} was taken back by an older driver")
        ends = {str(each["partition"]): each["end"] for each in log.planned["ranges"]}
        found = commit["batch"], commit["plan"], commit["ends"]
        require_equal(found, (log.planned["batch"], log.planned["plan"], ends), f"the commit record of {name}")
        require(log.owners.get(commit["epoch"]) is transaction.writer or not log.owners, f"{name} has a wrong epoch")
        if (topic := self._cluster.topics.get(log.deployed.changelog_topic)) is not None:
            changelog = topic.partitions[task]
            end = max((entry.offset + 1 for entry in changelog.history if entry.is_committed), default=0)
            require_equal(commit["stores"][log.deployed.stage.name]["offset"], end, f"the changelog offset of {name}")
            require_equal(
                commit.get("digest"), digest_of(stored_form(changelog, end).items())[0], f"the checksum of {name}"
            )
