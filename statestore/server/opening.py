"""Recovers a task's local store to the last commit, once the task owns its transactional id."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from statestore.config import RocksConfig, TaskSpec
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.listener import RestoreListener
from statestore.local.checkpoint import TaskDatabase
from statestore.local.directories import finish_swap
from statestore.local.directory_lock import FolderLock, kill_zombie
from statestore.log.batch_log import TaskProgress
from statestore.recovery.executor import RecoveredStore, RecoveryExecutor
from statestore.recovery.facts import (
    UNUSABLE,
    RecoveryFacts,
    collect_facts,
    unusable,
    why_not_opened,
    with_finished_batch,
    with_samples,
    with_snapshots,
)
from statestore.recovery.planner import RecoveryPlan, may_take_long, snapshot_listing_timeout_s
from statestore.rocks.errors import LockHeld
from statestore.runtime.clock import Moment
from statestore.snapshots.repository import Repository
from statestore.snapshots.service import Snapshots


@dataclass(frozen=True)
class OpenResult:
    """The result of opening a task: its recovery plan, the number of records replayed and the time taken."""

    plan: RecoveryPlan
    records: int
    seconds: float

    def to_json(self) -> dict[str, Any]:
        return {**self.plan.to_json(), "records": self.records, "seconds": round(self.seconds, 3)}


def lock_folder(spec: TaskSpec) -> FolderLock:
    """Lock the task's directory. If a zombie store server holds the lock, kill it first."""
    try:
        return FolderLock(spec.folder)
    except LockHeld:
        if not kill_zombie(spec.folder):
            raise
        return FolderLock(spec.folder)


@dataclass(frozen=True)
class TaskRecovery:
    """Restores one task's local RocksDB store to its last commit. The caller must hold the lock on its directory."""

    spec: TaskSpec
    epoch: int
    rocks: RocksConfig
    reader: Reader
    admin: Admin
    snapshots: Snapshots | None
    transactions: bool

    def run(
        self, progress: TaskProgress, read_at: Moment, listener: RestoreListener
    ) -> tuple[RecoveredStore, Repository | None]:
        """Restore the task's store to its last commit, and return it, open, with the task's snapshot repository.

        After an error nothing is left open. The time `read_at` must have been taken before `progress`, which has the
        task's commit record, was read from Kafka.
        """
        with ExitStack() as undo:
            facts, database = self._facts(undo, progress, read_at)
            repository = None
            if self.snapshots is None:
                facts = replace(facts, snapshots_problem="snapshots are turned off")
            else:
                repository = self.snapshots.repository(self.spec, facts.batches_topic_id)
                if timeout_s := snapshot_listing_timeout_s(self.spec, facts):
                    facts = with_snapshots(facts, repository, timeout_s=timeout_s)
            if may_take_long(self.spec, facts):
                objects = None if self.snapshots is None else self.snapshots.config.objects
                facts = with_samples(facts, self.spec, self.reader.config, objects)
            executor = RecoveryExecutor(
                self.spec, self.reader, repository, self._open, self.rocks, listener, epoch=self.epoch
            )
            if self.snapshots is not None:
                executor.pin_life_s = self.snapshots.config.pin_life_s
            undo.callback(executor.close)
            recovered = executor.run(facts, database)
            undo.pop_all()
        return recovered, repository

    def _facts(
        self, undo: ExitStack, progress: TaskProgress, read_at: Moment
    ) -> tuple[RecoveryFacts, TaskDatabase | None]:
        """Inspect the local store and its Kafka topics, to choose a recovery strategy.

        Also returns the local RocksDB if it opens. `undo` will close it.
        """
        spec = self.spec
        database = None
        finish_swap(spec.folder)
        checkpoint = None
        problem = why_not_opened(spec.folder)
        if not problem and spec.folder.exists():
            try:
                database = self._open()
                undo.callback(database.close)
                database.finish_commit(spec.store.name)
                checkpoint = database.checkpoint()
                if checkpoint is None:
                    problem = "local store is incomplete"
            except UNUSABLE as error:
                problem = unusable(error)
        facts = collect_facts(spec, self.reader, self.admin, progress.position, checkpoint, problem, read_at)
        return with_finished_batch(facts, spec, self.reader, progress.done, transactions=self.transactions), database

    def _open(self) -> TaskDatabase:
        return TaskDatabase(self.spec.folder, [self.spec.store.name], self.rocks)
