"""Checks of stores, snapshots and the user's topics, which run throughout a history."""

import json
from contextlib import suppress

from statestore.errors import TaskCorrupted
from statestore.layouts import timestamped
from statestore.local.placement import Placement, TransactionView
from statestore.server.task import TaskState
from statestore.store import Isolation
from tests.support.simulation.faults import BAD_DISK
from tests.support.simulation.trace import require, require_equal


def stored_form(changelog, end):
    """What a store holds at this offset of its changelog."""
    return {key: timestamped.pack(entry.value, entry.time_ms) for key, entry in changelog.table(end).items()}


class Audits:
    def __init__(self, history):
        self._history = history
        self._audited = set()
        self._files_of = {}
        self._topics = {}

    def servers(self):
        drivers = self._history.supervisor.drivers
        return (server for driver in drivers for server in (*driver.servers, *driver.embedded))

    def stores(self):
        """Each version of each store equals its changelog, also while an attempt is staged, and on a replaced server."""
        for task in (task for server in self.servers() for task in server.tasks):
            version = task.token, task._staged is None
            if version not in self._audited and task.state is TaskState.RUNNING and not task._lock.locked():
                self._audited.add(version)
                with suppress(*[TaskCorrupted] if self._history.faults.struck[BAD_DISK] else []):
                    self._store(task)

    def _store(self, task):
        spec = task.spec
        if (topic := self._history.cluster.topics.get(spec.store.changelog_topic)) is not None:
            found = dict(Placement(spec.store).scan(TransactionView(task.store, Isolation.READ_COMMITTED)))
            expected = stored_form(topic.partitions[spec.number], task.changelog_offset())
            require_equal(
                sorted(found.items() - expected.items()),
                sorted(expected.items() - found.items()),
                f"the store of {spec.name}",
            )
            checkpoint = task._database.checkpoint()
            require_equal(
                checkpoint.batch if checkpoint else -1, task.committed_batch, f"the checkpoint of {spec.name}"
            )

    def snapshots(self):
        """Every snapshot has all its files."""
        stored = self._history.snapshots.stored
        for key, (body, _) in stored.items():
            prefix, is_manifest, _ = key.partition("/manifests/")
            if is_manifest and body not in self._files_of:
                self._files_of[body] = {f"{prefix}/files/{each['sha256']}" for each in json.loads(body)["files"]}
            require(not is_manifest or self._files_of[body] <= stored.keys(), f"{key} lacks files")

    def accept_topics(self):
        """The user's retention has changed a topic."""
        self._topics.clear()

    def topics(self):
        """The source and the result topic keep their ids, settings and records, and only the user writes the source."""
        topics = self._history.cluster.topics
        for name in {"in", "out"} & {*topics, *self._topics}:
            topic = topics[name]
            found = topic.topic_id, dict(topic.settings), [partition.start for partition in topic.partitions]
            require_equal(found, self._topics.setdefault(name, found), f"the user's topic {name}")
        require_equal(
            sum(each.end for each in topics["in"].partitions), len(self._history.workload.sent), "the source's size"
        )
