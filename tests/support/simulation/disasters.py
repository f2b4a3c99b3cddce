"""Endings in which committed data is lost. The pipeline must go on exactly, or stop with `Unrecoverable`."""

import shutil

from tests.support.simulation.cluster import backup
from tests.support.simulation.faults import LONG_PAUSE
from tests.support.simulation.objects import damage_snapshot
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.workloads.base import KEYS


class Disaster:
    """Strikes a pipeline that has caught up. `may_stop` tells whether the product may give up now."""

    KINDS = (
        "backup",
        "commit records",
        "tombstones",
        "stores",
        "backup",
        "source start",
        "changelog start",
        "tombstones",
        "backup",
        "changelog end",
        "commit records",
        "tombstones",
        "changelog start",
    )

    def __init__(self, history):
        self.has_struck = self.has_stopped = False
        self.may_stop = lambda: False
        self._history, self._random = history, SCHEDULER.random

    def strike(self, kind):
        needs_state = kind in ("changelog start", "changelog end", "commit records")
        if needs_state and not self._history.ledger.chain[0].deployed.has_changelog:
            kind = "stores"
        self._history.faults.count("Kafka restored from a backup" if kind == "backup" else f"lost {kind}")
        self.has_struck = True
        getattr(self, f"_{kind.replace(' ', '_')}")()

    def _go_on(self, keys=KEYS):
        if not self.has_stopped:
            self._history.workload.send(self._random.sample(range(KEYS), keys))
            self._history.catch_up()

    def _await_quiet(self):
        history = self._history
        history.wait(60, until=lambda: history.cluster.is_quiet and history.ledger.is_settled)

    def _crash(self, *, lost_disks):
        self._history.kill_all()
        for settings in self._history.machines if self._random.random() < lost_disks else ():
            shutil.rmtree(settings.states, ignore_errors=True)

    def _backup(self):
        """Stores and snapshots are first ahead of Kafka, and then from a history that has not happened."""
        history = self._history
        self._await_quiet()
        restore = backup(history.cluster, *history.ledger.logs, history.results, history.workload, history.lake)
        self._go_on()
        history.wait(1.5)
        self._await_quiet()
        self._crash(lost_disks=0.3)
        restore()
        # A task without rows in the last batch cannot tell this from the loss of its commit records.
        self.may_stop = lambda: any(
            log.batch_of(task) < log.done["batch"]
            for log in history.ledger.logs
            for task in range(log.deployed.stage.tasks)
            if not log.deployed.stage.stateless or log.commits
        )
        if self._random.random() < 0.35:
            self._go_on()
        else:
            self._diverge()

    def _diverge(self):
        """Go on while the last machine and the snapshots are out of reach, and then recover from those."""
        history, supervisor = self._history, self._history.supervisor
        supervisor.avoided = {supervisor.driver.settings.home}
        snapshots, history.snapshots.stored = history.snapshots.stored, {}
        for _ in range(self._random.choice([1, 2])):
            self._go_on()
        has_disks = self._random.random() < 0.5
        self._crash(lost_disks=not has_disks)
        history.snapshots.stored = snapshots
        # Without commit records only a checksum shows it, and only that of a snapshot without windows is compared.
        if not has_disks and history.ledger.chain[0].deployed.stage.retention_ms is None:
            history.compact()
        self._change_machines()
        self._go_on(3)

    def _tombstones(self):
        """A machine returns with old stores. Compaction removes the deletions since, before or during their replay."""
        history, supervisor = self._history, self._history.supervisor
        supervisor.avoided = {supervisor.driver.settings.home}
        self._crash(lost_disks=0)
        self._go_on()
        if self._random.random() < 0.6:
            history.faults.ambush = [(LONG_PAUSE, "recover.before-replay")]
            self._change_machines()
        history.wait(2.5)
        for topic in history.cluster.topics:
            history.cluster.compact(topic)
        if not history.faults.struck[LONG_PAUSE]:
            self._change_machines()
        self._go_on(2)

    def _change_machines(self):
        self._history.kill_all()
        self._history.supervisor.avoided ^= {settings.home for settings in self._history.machines}

    def _stores(self):
        """Kafka is whole, but the disks are lost and the newest snapshots are damaged."""
        self._history.wait(1)
        self._crash(lost_disks=1)
        self._history.compact()
        for _ in range(2):
            damage_snapshot(self._history.snapshots.stored)
        self._go_on()

    def _changelog_start(self):
        log = self._history.ledger.chain[0]
        self._crash(lost_disks=0.5)
        for partition in self._history.cluster.topics[log.deployed.changelog_topic].partitions:
            partition.trim(self._random.choice([min(1, partition.end), partition.end // 2, partition.end]))
        self.may_stop = lambda: True
        self._go_on()

    def _changelog_end(self):
        self._truncate(self._history.ledger.chain[0].deployed.changelog_topic)

    def _commit_records(self):
        self._truncate(self._history.ledger.chain[0].deployed.batches_topic)

    def _truncate(self, topic):
        """Lose a task's last change of state, or all of them, from one topic. The task must never commit again."""
        history, log = self._history, self._history.ledger.chain[0]
        self._go_on(3)
        self._await_quiet()
        task = self._random.randrange(log.deployed.stage.tasks)
        changelog = history.cluster.partition(log.deployed.changelog_topic, task)
        changes = [
            entry for entry in changelog.entries if entry.is_committed and (topic, task) in entry.transaction.records
        ]
        if changes:
            lost = changes[self._random.choice([0, -1, -1])].transaction
            history.cluster.partition(topic, task).truncate(lost.records[topic, task][-1].offset)
            log.lost_tasks.add(task)
            self.may_stop = lambda: True
            # A running task still has its state, so its next commit record can make up for a lost one.
            if topic == log.deployed.batches_topic or self._random.random() < 0.5:
                self._crash(lost_disks=0.4)
        self._go_on()

    def _source_start(self):
        """Retention deletes the input of a batch that a driver has left unfinished."""
        history, log = self._history, self._history.ledger.chain[0]
        history.workload.send(range(KEYS))
        history.faults.kill_at(
            history.supervisor.driver, [self._random.choice(["commit.committed", "driver.all-committed"])]
        )
        history.kill_all()
        for each in log.planned["ranges"]:
            history.cluster.partition("in", each["partition"]).trim(each["end"])
        history.audits.accept_topics()
        is_committed = all(log.batch_of(task) == log.planned["batch"] for task in range(log.deployed.stage.tasks))
        self.may_stop = lambda: not is_committed
        if self._random.random() < 0.5:
            history.metastore.execute(
                history.workload.deployment(history.metastore.row.revision + 1, log.deployed.stage.tasks)
            )
        self._go_on(2)
