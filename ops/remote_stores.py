"""The stores on the machines of `store_server_addresses`, for `verify`, `recover --dry-run` and `drop`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

from pipelines.settings import Settings
from statestore.config import TaskSpec
from statestore.errors import RollforwardError
from statestore.integrity.store_check import Comparison
from statestore.integrity.verification import Mismatch, Verified
from statestore.local.checkpoint import ChangelogPosition, Checkpoint
from statestore.server import protocol
from statestore.server.client import StoreClient, require_answer


@dataclass(frozen=True)
class RemoteStore:
    """A task's folder on one server: its checkpoint, or the `problem` with it."""

    address: str
    checkpoint: Checkpoint | None
    problem: str


class RemoteStores:
    """`addresses` are the configured servers that answer; `unreachable` says why each of the others does not."""

    def __init__(self, settings: Settings) -> None:
        self.addresses: list[str] = []
        self.unreachable: dict[str, str] = {}
        for address in settings.store_server_addresses:
            try:
                require_answer(address, settings.answer_timeout_s)
                self.addresses.append(address)
            except RollforwardError as error:
                self.unreachable[address] = str(error)

    def at(self, address: str, spec: TaskSpec) -> RemoteStore | None:
        """The task's folder on this server; None if it has none."""
        found = _ask(address, "describe-folder", spec)
        checkpoint = found["checkpoint"]
        if checkpoint is not None:
            stores = {name: ChangelogPosition(**position) for name, position in checkpoint.pop("stores").items()}
            checkpoint = Checkpoint(**checkpoint, stores=stores)
        return RemoteStore(address, checkpoint, found["problem"]) if found["exists"] else None

    def newest(self, spec: TaskSpec) -> RemoteStore | None:
        """The most recent of the task's folders. A task that has moved leaves an older one behind."""
        found = filter(None, (self.at(address, spec) for address in self.addresses))
        return max(found, key=lambda store: -2 if store.checkpoint is None else store.checkpoint.batch, default=None)

    def verify(self, address: str, spec: TaskSpec, how: Comparison, *, has_committed: bool) -> Verified | None:
        """`StoreCheck.run`, on that server."""
        fields = _ask(address, "verify-folder", spec, how=asdict(how), has_committed=has_committed)["verified"]
        if fields is None:
            return None
        return Verified(**{**fields, "mismatches": tuple(Mismatch(**each) for each in fields["mismatches"])})

    def delete(self, specs: Iterable[TaskSpec]) -> dict[str, str]:
        """Delete the folders of a dropped pipeline's tasks. Gives the servers on which some may be left, with the reason."""
        left, specs = dict(self.unreachable), list(specs)
        for address in self.addresses:
            try:
                for spec in specs:
                    _ask(address, "delete-folder", spec)
            except RollforwardError as error:
                left[address] = str(error)
        return left


def _ask(address: str, action: str, spec: TaskSpec, **more: Any) -> dict[str, Any]:
    with StoreClient(address, pipeline=spec.pipeline) as client:
        return client.act(action, task=protocol.task_to_fields(spec), **more)
