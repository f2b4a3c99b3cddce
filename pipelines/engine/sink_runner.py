"""The base of runners that write to something other than Kafka."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import TYPE_CHECKING

from pipelines.engine.attempt import ServerAttempts
from pipelines.engine.batch_input import Batch
from pipelines.engine.clock import Clock
from pipelines.engine.job import StagedBatch
from pipelines.engine.local import At
from statestore.errors import InvariantBroken, Unavailable

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class RetryLater(Unavailable):
    """The sink is unavailable. The driver retries the batch without limit, and shows this error as the cause of the lag."""


class SinkRunner(ABC):
    """The base class of batch runners that write to an external sink, so `run` has side effects and may take long.

    The driver calls it for every batch, empty ones included, and never for a trial, a warm-up or a prefetch. The batch
    number is `attempts.state_access.batch`. After a crash the last batch may come again. `Unavailable` is retried a few
    times and `RetryLater` without limit; any other error stops the query with its own message.
    """

    is_local = False
    clock = Clock()

    @abstractmethod
    def run(self, session: SparkSession, batch: Batch, attempts: ServerAttempts) -> StagedBatch:
        """Write the batch to the external sink.

        State changes and records that it sends to the store servers through `attempts` are committed afterwards.
        """

    def run_locally(
        self, batch: Batch, attempts: ServerAttempts, *, attempt: int, max_bytes: int, at: At
    ) -> StagedBatch:
        """Write the batch to the sink without Spark. It is called instead of `run` if the sink `is_local`."""
        raise InvariantBroken("this sink needs Spark")

    def mark(self) -> Mapping[str, object] | None:
        """What the sink holds now, between two triggers, as JSON; None if a rewind cannot restore it."""
        return None

    def cancel(self) -> None:  # noqa: B027 - optional
        """Make a sink write that is running in another thread end soon.

        That thread's Spark jobs are cancelled anyway.
        """

    def close(self) -> None:  # noqa: B027 - optional
        """Release the sink's resources, such as connections. Called after the last batch."""
