"""The delivery stage: the last stage of a query whose sink is not the service's Kafka.

It has one task and no state. A sink recognizes a retried batch by two values, both from the batch log in Kafka:

    batch id   the micro-batch's number. Its offsets are logged before the sink is called, and a reset or a rewind
               continues with a higher number.
    identity   derived from the id of the stage's batches topic, so a clone, a fresh start or a deployment after a
               drop has its own.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from pipelines.config import names
from pipelines.delivery.base import Sink
from pipelines.engine.attempt import ServerAttempts
from pipelines.engine.batch_input import Batch
from pipelines.engine.job import StagedBatch
from pipelines.engine.local import At
from pipelines.engine.sink_runner import SinkRunner
from pipelines.operators.base import TRIGGER
from pipelines.plan.stage import Stage, StageInput, StageOutput
from pipelines.tables.batch import Delivery
from pipelines.tables.owner import identity_of
from statestore.errors import InvariantBroken, Unrecoverable
from statestore.failpoints import reach
from statestore.kafka.admin import Admin

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

DELIVERY = "delivery"


def delivery_stage(upstream: Stage, first_batch: int = 0) -> Stage:
    """Plan the last stage of a query with an external sink. It reads what the stage `upstream` writes to Kafka.

    The sink sees batch ids from `first_batch` on, so that a job that was moved from Spark continues its numbering.
    """
    return Stage(
        name=f"{upstream.query}-delivery",
        query=upstream.query,
        kind=DELIVERY,
        definition={"first_batch": first_batch, "partitions": upstream.tasks},
        inputs=(StageInput(upstream.output.topic),),
        output=StageOutput(),
        tasks=1,
        upstream=upstream.name,
        on_error="stop",
    )


def stage_identity(attempts: ServerAttempts, generation: int = 0) -> str:
    """The UUID under which a sink records this query's batches, as Spark's sinks do with the query id."""
    return sink_identity(attempts.state_access.pipeline, attempts.state_access.query, Admin(attempts.kafka), generation)


def sink_identity(pipeline: str, stage: str, admin: Admin, generation: int = 0) -> str:
    """`stage_identity` of the delivery stage with this name."""
    name = names.batches_topic(pipeline, stage, generation)
    topic = admin.describe([name]).get(name)
    if topic is None:
        raise Unrecoverable("the batches topic of a sink is missing", topic=name)
    return identity_of(name, topic.topic_id)


class DeliveryRunner(SinkRunner):
    """Runs a query's last stage: passes the results of one Spark-style micro-batch to the external sink together.

    `mark` says what the sink holds, for a restore point. `generation` is that of the stage's topics.
    """

    def __init__(
        self,
        stage: Stage,
        sink: Sink,
        mark: Callable[[], Mapping[str, object] | None] = lambda: None,
        generation: int = 0,
    ) -> None:
        if not isinstance(stage.definition, dict):
            raise InvariantBroken("a delivery stage has a SQL query as its definition", stage=stage.name)
        self._first_batch = int(stage.definition.get("first_batch", 0))
        self._partitions = max(1, int(stage.definition.get("partitions", 1)))
        self._sink = sink
        self._mark = mark
        self._generation = generation
        self._identity = ""

    def run(self, session: SparkSession, batch: Batch, attempts: ServerAttempts) -> StagedBatch:
        return self._deliver(batch, attempts, by_spark=True)

    def run_locally(
        self, batch: Batch, attempts: ServerAttempts, *, attempt: int, max_bytes: int, at: At
    ) -> StagedBatch:
        return self._deliver(batch, attempts, by_spark=False)

    def mark(self) -> Mapping[str, object] | None:
        return self._mark()

    def cancel(self) -> None:
        self._sink.cancel()

    def close(self) -> None:
        self._sink.close()

    def _deliver(self, batch: Batch, attempts: ServerAttempts, *, by_spark: bool) -> StagedBatch:
        if batch.time.is_partial:
            return StagedBatch(0, 0, (), by_spark=False)
        # The store server rejects a driver that another has replaced.
        with attempts.open(0, 0, 0, 1) as opened:
            opened.close(None, {})
        batch_id = self._first_batch + batch.time.marks.get(TRIGGER, attempts.state_access.batch)
        self._identity = self._identity or stage_identity(attempts, self._generation)
        delivery = Delivery(self._identity, batch_id, batch.parts, self._partitions, batch.time.planned_ms)
        reach("delivery.before-write")
        rows = self._sink.write(delivery)
        reach("delivery.written")
        return StagedBatch(rows, 0, (), rows, by_spark=by_spark)
