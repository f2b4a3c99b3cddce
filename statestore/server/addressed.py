"""Produces output rows that name their own topic, partition or headers."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from statestore.columnar.columns import RECORDS
from statestore.kafka.producer import TransactionalProducer


def produce_addressed(producer: TransactionalProducer, rows: pa.RecordBatch) -> None:
    """Queue rows of `staging.ADDRESSED`. Rows with the same topic and partition keep their order."""
    topics, partitions = rows.column("topic"), rows.column("partition").fill_null(-1)
    if len(rows.column("headers").values):
        for row, partition in zip(rows.to_pylist(), partitions.to_pylist(), strict=True):
            headers = [(header["key"], header["value"]) for header in row["headers"] or ()]
            record = {"key": row["key"], "value": row["value"], "timestamp_ms": row["time_ms"]}
            producer.produce(row["topic"], partition=partition, headers=headers, **record)
        return
    records = pa.RecordBatch.from_arrays([rows.column(name) for name in RECORDS.names], schema=RECORDS)
    for topic in topics.unique():
        of_topic = pc.equal(topics, topic)
        for partition in partitions.filter(of_topic).unique():
            chosen = records.filter(pc.and_(of_topic, pc.equal(partitions, partition)))
            producer.produce_many(topic.as_py(), chosen, partition=partition.as_py())
