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
from statestore.local.directories import settle
from statestore.local.directory_lock import FolderLock, end_zombie
from statestore.log.batch_log import Standing
from statestore.recovery.executor import BringUp, BroughtUp
from statestore.recovery.facts import UNUSABLE, Found, gather, unusable, why_not_opened, with_done, with_snapshots
from statestore.recovery.planner import RecoveryPlan, patience_with_snapshots_s
from statestore.rocks.errors import LockHeld
from statestore.runtime.clock import Moment
from statestore.snapshots.repository import Repository
from statestore.snapshots.service import Snapshots


@dataclass(frozen=True)
class Opened:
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
        if not end_zombie(spec.folder):
            raise
        return FolderLock(spec.folder)


@dataclass(frozen=True)
class Recovery:
    """The recovery of one task whose folder is locked."""

    spec: TaskSpec
    epoch: int
    rocks: RocksConfig
    reader: Reader
    admin: Admin
    snapshots: Snapshots | None
    transactions: bool

    def run(self, standing: Standing, asked: Moment, listener: RestoreListener) -> tuple[BroughtUp, Repository | None]:
        """Recover the store. Returns it, open, with the task's snapshot repository. After an error nothing is left
        open.

        `asked` must have been taken before `standing` was read.
        """
        with ExitStack() as undo:
            found, database = self._facts(undo, standing, asked)
            repository = None
            if self.snapshots is None:
                found = replace(found, snapshots_problem="snapshots are turned off")
            else:
                repository = self.snapshots.repository(self.spec, found.batches_topic_id)
                if timeout_s := patience_with_snapshots_s(self.spec, found):
                    found = with_snapshots(found, repository, patience_s=timeout_s)
            executor = BringUp(self.spec, self.reader, repository, self._open, self.rocks, listener, epoch=self.epoch)
            if self.snapshots is not None:
                executor.pin_life_s = self.snapshots.config.pin_life_s
            undo.callback(executor.close)
            recovered = executor.run(found, database)
            undo.pop_all()
        return recovered, repository

    def _facts(self, undo: ExitStack, standing: Standing, asked: Moment) -> tuple[Found, TaskDatabase | None]:
        """Collect the facts for the recovery plan from disk and Kafka. If the database opens, `undo` will close it."""
        spec, database = self.spec, None
        settle(spec.folder)
        checkpoint, problem = None, why_not_opened(spec.folder)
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
        found = gather(spec, self.reader, self.admin, standing.position, checkpoint, problem, asked)
        return with_done(found, spec, self.reader, standing.done, transactions=self.transactions), database

    def _open(self) -> TaskDatabase:
        return TaskDatabase(self.spec.folder, [self.spec.store.name], self.rocks)
