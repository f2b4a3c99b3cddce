"""Where the workers of one batch find the store servers."""

from __future__ import annotations

from dataclasses import dataclass

from pipelines.engine.record_size import ANY, ResultLimit
from statestore.server.client import Reading, StoreClient


@dataclass(frozen=True)
class Exchange:
    """Where the tasks of one batch are served. `sockets[n]` is the socket of the server that owns task n.

    `epoch` is the driver's: a server refuses the Spark tasks of a driver that another has replaced. `after[n]` is the
    batch that task n has to commit before it is read, -1 for none; where it is empty none has to. `results` is how large
    a result may be, and `states` a stored entry. `pipeline` is empty only in tests.
    """

    query: str
    epoch: int
    batch: int
    sockets: tuple[str, ...]
    after: tuple[int, ...] = ()
    results: ResultLimit = ANY
    pipeline: str = ""
    states: ResultLimit = ANY

    def client(self, task: int) -> StoreClient:
        """A connection to the task's server."""
        return StoreClient(self.sockets[task], pipeline=self.pipeline)

    def task_name(self, task: int) -> str:
        """The task's id."""
        return f"{self.query}-{task}"

    def read(self, client: StoreClient, task: int) -> Reading:
        """READ's stream of one task, once it has committed the batch before."""
        after = self.after[task] if self.after else -1
        return client.read(self.task_name(task), epoch=self.epoch, batch=self.batch, after=after)
