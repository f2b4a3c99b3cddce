"""Verifies a pipeline's stores read-only, without owning or stopping their tasks."""

import os
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Literal

from ops.actions.remote_stores import RemoteStores, verified_of
from ops.machine.environment import Progress
from ops.mailbox import client
from ops.mailbox.tables import VERIFY
from pipelines.config.settings import Settings
from pipelines.host.processes import remove_left
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import PipelineDefinition
from statestore.config import TaskSpec
from statestore.integrity.store_check import Comparison, StoreCheck
from statestore.integrity.verification import VerificationResult
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog

Against = Literal["digest", "changelog", "snapshot"]
INCOMPLETE = "the local store is incomplete"
_numbers = count()


@dataclass(frozen=True)
class Skipped:
    """A task with committed state whose store could not be verified.

    `expected` means that this is no failure, because the store may be on a server that cannot be reached.
    """

    task: str
    reason: str
    expected: bool = False


@dataclass(frozen=True)
class Verification:
    """The outcome of verifying a set of tasks: the stores that were compared, and the tasks that were skipped.

    A task with no commit and no local store is in neither list.
    """

    verified: list[VerificationResult]
    skipped: list[Skipped]

    @property
    def differing(self) -> list[VerificationResult]:
        """The verification results of the stores that differ from their checksum, changelog or snapshot."""
        return [one for one in self.verified if one.differs]

    @property
    def passed(self) -> bool:
        """Whether verification passed: at least one store was compared, and none differs.

        A skipped task fails it too, unless its store may be on a server that cannot be reached.
        """
        return bool(self.verified) and not self.differing and all(one.expected for one in self.skipped)

    @property
    def has_compared(self) -> bool:
        """Whether any key was compared, or a store with the checksum of a batch that it has committed."""
        return any(one.keys or (one.against == "digest" and one.batch >= 0) for one in self.verified)

    @property
    def summary(self) -> str:
        """The verification's outcome in a sentence or two, for the user."""
        if not self.verified:
            why = "no complete store was found" if self.skipped else "no store of the engine has a committed batch"
            return f"Nothing was verified: {why}."
        keys = sum(one.keys for one in self.verified)
        text = f"Stores compared: {len(self.verified)}. Keys compared: {keys:,}. Stores that differ: {len(self.differing)}."
        return f"{text} Not verified: {', '.join(one.task for one in self.skipped)}." if self.skipped else text

    def of_query(self, *stages: str) -> Verification:
        """The verification results and skipped tasks of one query, given the names of its stages."""
        return Verification(
            [one for one in self.verified if one.task.rpartition("-")[0] in stages],
            [one for one in self.skipped if one.task.rpartition("-")[0] in stages],
        )


def verify_pipeline(
    row: PipelineDefinition,
    settings: Settings,
    on_progress: Progress,
    *,
    percent: float,
    against: Against = "digest",
    full: bool = False,
) -> Verification:
    """Verify each of a pipeline's stores against its checksum, changelog or snapshot, on the machine that has it.

    The pipeline may be running.

    Raises `OutOfReach` if no snapshot leads to a store's batch.
    """
    row.require_authenticated()
    if settings.agent:
        found = client.ask_configured(
            settings, VERIFY, row.name, on_progress, percent=percent, against=against, full=full
        )
        return Verification([*map(verified_of, found["verified"])], [Skipped(**each) for each in found["skipped"]])
    kafka, how = settings.kafka_config(), Comparison(against, percent, full)
    Admin(kafka).check()
    check, remote = StoreCheck(kafka, settings.snapshot_config(), _work_folder, on_progress), RemoteStores(settings)
    reader, outcome = Reader(kafka), Verification([], [])
    for spec in (spec for deployed in deployed_stages(row) for spec in deployed.task_specs(settings.states)):
        # Read before the store is opened, so that a first commit in between does not look like lost state.
        has_committed = BatchesLog(reader, spec.batches_topic, tasks=spec.tasks).position(spec.number) is not None
        if (there := remote.newest(spec)) is not None:
            on_progress(spec.name, f"verifying on {there.address}")
            verified = remote.verify(there.address, spec, how, has_committed=has_committed)
        elif spec.folder.exists():
            verified = check.run(spec, how, has_committed=has_committed)
        else:
            if has_committed:
                outcome.skipped.append(_missing(spec, remote))
            continue
        if verified is None:
            outcome.skipped.append(Skipped(spec.name, INCOMPLETE))
        else:
            outcome.verified.append(verified)
    return outcome


def _missing(spec: TaskSpec, remote: RemoteStores) -> Skipped:
    if remote.unreachable:
        addresses, cause = ", ".join(remote.unreachable), next(iter(remote.unreachable.values()))
        return Skipped(spec.name, f"it may be on {addresses}, which cannot be reached: {cause}", expected=True)
    return Skipped(spec.name, "no store server has it" if remote.addresses else f"no local store at {spec.folder}")


def _work_folder(spec: TaskSpec) -> Path:
    """A unique work folder next to the store. Also deletes the folders that killed verifications left."""
    prefix = f"{spec.folder.name}.verify-"
    remove_left(spec.folder.parent, prefix)
    return spec.folder.with_name(f"{prefix}{next(_numbers)}-{os.getpid()}")
