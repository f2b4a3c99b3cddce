"""Verifying a pipeline's local stores from outside: nothing is owned, stopped or written."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Literal

from ops.environment import Progress
from ops.snapshots import config_of
from pipelines.deploy import deployed_queries
from pipelines.processes import remove_left
from pipelines.registry import PipelineDefinition
from pipelines.settings import Settings
from statestore.config import RocksConfig, TaskSpec
from statestore.errors import Unrecoverable
from statestore.integrity.verification import Verified, verify, verify_against, verify_digest, verify_empty
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.local.checkpoint import TaskDatabase
from statestore.log.batch_log import BatchesLog
from statestore.snapshots.service import Snapshots
from statestore.timetravel.query_history import look_back

Against = Literal["digest", "changelog", "snapshot"]
_INCOMPLETE = "the local store is incomplete"
_numbers = count()


@dataclass(frozen=True)
class Skipped:
    """A task with committed state whose store could not be compared. `expected`: its store lives on another machine."""

    task: str
    reason: str
    expected: bool = False


@dataclass(frozen=True)
class Verification:
    """The outcome for a set of tasks. A task that has neither committed nor got a local store is in neither list."""

    verified: list[Verified]
    skipped: list[Skipped]

    @property
    def differing(self) -> list[Verified]:
        """The stores that do not match."""
        return [one for one in self.verified if one.differs]

    @property
    def passed(self) -> bool:
        """Whether at least one store was compared, none differs, and none that belongs here was skipped."""
        return bool(self.verified) and not self.differing and all(one.expected for one in self.skipped)

    @property
    def summary(self) -> str:
        """The outcome in a sentence or two."""
        if not self.verified:
            why = "this machine has no complete local store" if self.skipped else "no task has committed a batch yet"
            return f"Nothing was verified: {why}."
        keys = sum(one.keys for one in self.verified)
        text = f"Stores compared: {len(self.verified)}. Keys compared: {keys:,}. Stores that differ: {len(self.differing)}."
        return f"{text} Not verified: {', '.join(one.task for one in self.skipped)}." if self.skipped else text

    def of_query(self, *stages: str) -> Verification:
        """The part that concerns one query, given the names of its stages."""
        return Verification(
            [one for one in self.verified if one.task.rpartition("-")[0] in stages],
            [one for one in self.skipped if one.task.rpartition("-")[0] in stages],
        )


def verify_pipeline(
    row: PipelineDefinition,
    settings: Settings,
    tell: Progress,
    *,
    percent: float,
    against: Against = "digest",
    full: bool = False,
) -> Verification:
    """Compare every local store with its committed digest, its changelog or its newest snapshot. The pipeline may be running.

    A digest that differs or is unknown is followed by a comparison with the changelog, which names the keys. A sample has
    no digest, so it uses the changelog too. A snapshot with the store's digest is not downloaded, unless `full`. Raises
    `OutOfReach` if no snapshot leads to a store's batch.
    """
    Admin(settings.kafka_config()).check()
    reader, outcome = Reader(settings.kafka_config()), Verification([], [])
    for spec in (spec for deployed in deployed_queries(row) for spec in deployed.task_specs(settings.states)):
        # Read before the store is opened, so that a first commit in between does not look like lost state.
        has_committed = BatchesLog(reader, spec.batches_topic, tasks=spec.tasks).position(spec.number) is not None
        if not spec.folder.exists():
            if has_committed:
                remote = bool(settings.store_server_addresses)
                outcome.skipped.append(Skipped(spec.name, f"no local store at {spec.folder}", expected=remote))
            continue
        with closing(TaskDatabase.beside(spec.folder, [spec.store.name], RocksConfig())) as database:
            if database.checkpoint() is not None:
                outcome.verified.append(_verified(spec, database, settings, tell, percent, against, full=full))
            elif has_committed:
                outcome.skipped.append(Skipped(spec.name, _INCOMPLETE))
            else:
                outcome.verified.append(verify_empty(spec, database, against))
    return outcome


def verify_all(
    row: PipelineDefinition,
    settings: Settings,
    tell: Progress,
    *,
    percent: float,
    against: Against = "digest",
    full: bool = False,
) -> list[Verified]:
    """The stores that `verify_pipeline` compares. Raises `Unrecoverable` if a local store is incomplete."""
    outcome = verify_pipeline(row, settings, tell, percent=percent, against=against, full=full)
    for skipped in outcome.skipped:
        if skipped.reason == _INCOMPLETE:
            raise Unrecoverable(_INCOMPLETE, task=skipped.task, hint="start the pipeline to restore the store")
    return outcome.verified


def _verified(
    spec: TaskSpec,
    database: TaskDatabase,
    settings: Settings,
    tell: Progress,
    percent: float,
    against: Against,
    *,
    full: bool,
) -> Verified:
    if against == "snapshot":
        return _with_snapshot(spec, database, settings, tell, percent, full=full)
    by_digest = None
    if against == "digest" and percent >= 100:
        tell(spec.name, "computing the store's digest")
        batches = BatchesLog(Reader(settings.kafka_config()), spec.batches_topic, tasks=spec.tasks)
        by_digest = verify_digest(spec, batches, database)
    if by_digest is not None and not by_digest.differs:
        return by_digest
    by_key = _with_changelog(spec, database, settings, tell, percent)
    return replace(by_key, digest_differs=by_digest is not None)


def _with_changelog(
    spec: TaskSpec, database: TaskDatabase, settings: Settings, tell: Progress, percent: float
) -> Verified:
    def progressed(done: int, total: int) -> None:
        tell(spec.name, f"{done:,} of {total:,} offsets")

    work = _work_folder(spec)
    reader = Reader(settings.kafka_config())
    return verify(spec, reader, database, work, percent=percent, on_progress=progressed)


def _with_snapshot(
    spec: TaskSpec, database: TaskDatabase, settings: Settings, tell: Progress, percent: float, *, full: bool
) -> Verified:
    kafka, config = settings.kafka_config(), config_of(settings)
    tell(spec.name, "comparing with the newest snapshot")
    cut = look_back([spec], Reader(kafka), Admin(kafka), Snapshots(config), any_timeline=True)
    work = _work_folder(spec)
    task, pin_life_s = cut.tasks[0], config.pin_life_s
    return verify_against(spec, database, task, work, pin_life_s=pin_life_s, percent=percent, full=full)


def _work_folder(spec: TaskSpec) -> Path:
    """A folder beside the store that no other verification has, in this process or another; what killed ones left goes."""
    prefix = f"{spec.folder.name}.verify-"
    remove_left(spec.folder.parent, prefix)
    return spec.folder.with_name(f"{prefix}{next(_numbers)}-{os.getpid()}")
