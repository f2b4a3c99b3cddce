"""Commits the files of a batch through Delta's own code. It accepts a batch once, so a replaced driver cannot add it again."""

import json
import uuid
from collections.abc import Mapping
from functools import partial
from typing import Any

from pyspark.sql import SparkSession
from pyspark.sql import types as T
from pyspark.sql.types import StructType

from pipelines.spark.hadoop import Folder
from pipelines.tables.arrow.parquet import DataFile, NeedsSparkWriter
from pipelines.tables.arrow.support import column_obstacles, nested_types
from pipelines.tables.base import CommitFiles
from pipelines.tables.batch import Delivery
from pipelines.tables.ledger import holds_batch
from pipelines.tables.owner import with_batch
from pipelines.tables.writer import Writer
from statestore.runtime.clock import now_ms

_DELTA_PROTOCOL = (1, 2)
_DELTA_PROPERTIES = {
    "delta.appendOnly",
    "delta.checkpointInterval",
    "delta.logRetentionDuration",
    "delta.deletedFileRetentionDuration",
}


class DeltaAppends:
    """Appends batches to the Delta table of `writer`, and creates it with the first, as Delta's streaming sink does."""

    needs_empty_file = False

    def __init__(self, session: SparkSession, schema: StructType, writer: Writer) -> None:
        self._session = session
        self._schema = schema
        self._writer = writer
        java: Any = session._jvm
        self._java = java
        self._delta = java.org.apache.spark.sql.delta
        self._folder = Folder(session, writer.options["path"])
        # This object's last commit: the table's id, its version and the writer's identity, and then the batch.
        self._last: tuple[tuple[str, int, str], int] | None = None

    def why_spark_writes(self) -> str:
        """Why the table needs Spark's writer now; empty if it does not."""
        if not self._folder.exists("_delta_log"):
            return ""
        return why_table_needs_spark(self._transaction(), self._schema, self._writer)

    def begin(self, delivery: Delivery) -> CommitFiles | None:
        """Start the batch's transaction. None if the table holds the batch already. Raises `NeedsSparkWriter`.

        The commit fails if the table's definition or the query's last batch changes meanwhile.
        """
        transaction = self._transaction()
        if holds_batch(delivery.batch_id, last=self._committed_batch(transaction, delivery.identity)):
            return None
        if reason := why_table_needs_spark(transaction, self._schema, self._writer):
            raise NeedsSparkWriter(reason)
        return partial(self._commit, transaction, delivery)

    def _transaction(self) -> Any:
        return self._delta.DeltaLog.forTable(self._session._jsparkSession, self._folder.url()).startTransaction()

    def _committed_batch(self, transaction: Any, identity: str) -> int:
        """The writer's last batch in the table, or -1. The transaction then conflicts with any other of that writer."""
        if self._last is None or self._last[0] != (transaction.metadata().id(), transaction.readVersion(), identity):
            return int(transaction.txnVersion(identity))
        # Nobody has committed since. `txnVersion` would take three Spark jobs to rebuild the table's state.
        getattr(transaction.readTxn(), "$plus$eq")(identity)
        return self._last[1]

    def _commit(self, transaction: Any, delivery: Delivery, files: Mapping[str, DataFile]) -> None:
        java = self._java
        if transaction.readVersion() < 0:
            transaction.updateMetadataForNewTable(self._new_table())
        batch = self._action("txn", appId=delivery.identity, version=delivery.batch_id, lastUpdated=now_ms())
        actions = [batch, *(self._added(name, file) for name, file in files.items())]
        self._report(
            transaction,
            numRemovedFiles=0,
            numAddedFiles=len(files),
            numOutputRows=sum(each.rows for each in files.values()),
            numOutputBytes=sum(each.size for each in files.values()),
        )
        mode = java.org.apache.spark.sql.streaming.OutputMode.Append()
        update = getattr(self._delta, "DeltaOperations$StreamingUpdate")
        note = with_batch(self._writer.stamp, delivery.batch_id) if self._writer.stamp else None
        operation = update(mode, delivery.identity, delivery.batch_id, java.scala.Option.apply(note))
        version = transaction.commit(java.PythonUtils.toSeq(actions), operation)
        self._last = (transaction.metadata().id(), version, delivery.identity), delivery.batch_id

    def _new_table(self) -> Any:
        return self._action(
            "metaData",
            id=str(uuid.uuid4()),
            format={"provider": "parquet", "options": {}},
            schemaString=self._session._jsparkSession.parseDataType(self._schema.toNullable().json()).json(),
            partitionColumns=self._writer.partition_by,
            configuration={},
            createdTime=now_ms(),
        )

    def _added(self, name: str, file: DataFile) -> Any:
        return self._action(
            "add",
            path=self._folder.encoded(name),
            partitionValues=file.partition,
            size=file.size,
            modificationTime=now_ms(),
            dataChange=True,
            stats=file.statistics,
        )

    def _action(self, kind: str, **fields: object) -> Any:
        return self._delta.actions.Action.fromJson(json.dumps({kind: fields}))

    def _report(self, transaction: Any, **counts: int) -> None:
        """Give the commit its `operationMetrics`, which the table's history shows."""
        session = self._session._jsparkSession
        create = self._java.org.apache.spark.sql.execution.metric.SQLMetrics.createMetric
        metrics = {name: create(session.sparkContext(), name) for name in counts}
        for name, count in counts.items():
            metrics[name].set(count)
        transaction.registerSQLMetrics(session, self._java.PythonUtils.toScalaMap(metrics))


def why_table_needs_spark(transaction: Any, schema: T.StructType, writer: Writer) -> str:
    """Why the Delta table that the JVM's `transaction` has read needs Spark's writer; empty if it does not."""
    if transaction.readVersion() < 0:
        return ""
    protocol = transaction.protocol()
    if (protocol.minReaderVersion(), protocol.minWriterVersion()) != _DELTA_PROTOCOL:
        return "of the table's features"
    table: Mapping[str, Any] = json.loads(transaction.metadata().json())["metaData"]
    if unknown := table["configuration"].keys() - _DELTA_PROPERTIES:
        return f"the table has the property {min(unknown)}"
    stored = T.StructType.fromJson(json.loads(table["schemaString"]))
    if stored != stored.toNullable() or any(column_obstacles(stored)):
        return "the table has constraints or special columns"
    if _outline(stored) != _outline(schema) or tuple(table["partitionColumns"]) != writer.partition_by:
        return "the table has other columns or partitions than the query"
    return ""


def _outline(schema: T.StructType) -> list[object]:
    """What two schemas share if they differ only in nullability and metadata."""
    return [kind.names if isinstance(kind, T.StructType) else kind.simpleString() for kind in nested_types(schema)]
