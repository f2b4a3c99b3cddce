"""The stores on the machines of `store_server_addresses`, for `verify`, `recover --dry-run` and `drop`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from itertools import cycle
from typing import Any

from pipelines.config.settings import Settings
from statestore.config import TaskSpec
from statestore.errors import RollforwardError
from statestore.integrity.store_check import Comparison
from statestore.integrity.verification import Mismatch, VerificationResult
from statestore.local.checkpoint import ChangelogPosition, Checkpoint
from statestore.server import protocol
from statestore.server.client import StoreClient, require_answer


@dataclass(frozen=True)
class RemoteStore:
    """A task's store directory on a remote server, with its checkpoint or the reason (`problem`) it is unusable."""

    address: str
    checkpoint: Checkpoint | None
    problem: str


class RemoteStores:
    """A client for the remote store servers.

    `addresses` are those that answer; `unreachable` maps the others to the error.
    """

    def __init__(self, settings: Settings) -> None:
        self.addresses: list[str] = []
        self.unreachable: dict[str, str] = {}
        self._configured = settings.store_server_addresses
        for address in self._configured:
            try:
                require_answer(address, settings.answer_timeout_s)
                self.addresses.append(address)
            except RollforwardError as error:
                self.unreachable[address] = str(error)

    def at(self, address: str, spec: TaskSpec) -> RemoteStore | None:
        """Ask one remote server about the task's store directory. Returns None if the server has none."""
        found = _ask(address, "describe-folder", spec)
        checkpoint = found["checkpoint"]
        if checkpoint is not None:
            stores = {name: ChangelogPosition(**position) for name, position in checkpoint.pop("stores").items()}
            checkpoint = Checkpoint(**checkpoint, stores=stores)
        return RemoteStore(address, checkpoint, found["problem"]) if found["exists"] else None

    def newest(self, spec: TaskSpec) -> RemoteStore | None:
        """The task's most recent store directory among the remote servers.

        A task that has moved leaves an older one behind.
        """

        def rank(store: RemoteStore) -> tuple[bool, int]:
            if store.checkpoint is None:
                return False, -2
            # A server that was down during a drop still has the stores of an earlier pipeline of this name.
            is_current = all(at.topic_id == spec.store.changelog_topic_id for at in store.checkpoint.stores.values())
            return is_current, store.checkpoint.batch

        return max(filter(None, (self.at(address, spec) for address in self.addresses)), key=rank, default=None)

    def placement(self) -> Iterator[str]:
        """Yield the server to which a new driver assigns each task, in task order.

        Yields empty strings without remote servers.
        """
        for turn, address in enumerate(cycle(self._configured or [""])):
            is_moved = address in self.unreachable and bool(self.addresses)
            yield self.addresses[turn % len(self.addresses)] if is_moved else address

    def verify(
        self, address: str, spec: TaskSpec, how: Comparison, *, has_committed: bool
    ) -> VerificationResult | None:
        """Have a remote store server verify a task's store. Returns None if the store is incomplete."""
        fields = _ask(address, "verify-folder", spec, how=asdict(how), has_committed=has_committed)["verified"]
        return None if fields is None else verified_of(fields)

    def delete(self, specs: Iterable[TaskSpec]) -> dict[str, str]:
        """Delete the folders of a dropped pipeline's tasks.

        Returns the servers that may still have some, each with the reason.
        """
        left, specs = dict(self.unreachable), list(specs)
        for address in self.addresses:
            try:
                for spec in specs:
                    _ask(address, "delete-folder", spec)
            except RollforwardError as error:
                left[address] = str(error)
        return left


def verified_of(fields: dict[str, Any]) -> VerificationResult:
    """Rebuild the result of a store verification from the dictionary that `dataclasses.asdict` made of it."""
    return VerificationResult(**{**fields, "mismatches": tuple(Mismatch(**each) for each in fields["mismatches"])})


def _ask(address: str, action: str, spec: TaskSpec, **more: Any) -> dict[str, Any]:
    with StoreClient(address, pipeline=spec.pipeline) as client:
        return client.act(action, task=protocol.task_to_fields(spec), **more)
