"""Copies two topics to topics and partitions of the row's choice, with their headers."""

from pyspark.sql import functions as F
from shop import records, to_kafka

result = records("orders, returns", includeHeaders="true").select(
    F.concat_ws("/", "topic", "partition", "offset", F.unix_millis("timestamp"), "timestampType").alias("key"),
    "value",
    F.concat(F.lit("copy-"), "topic").alias("topic"),
    (F.col("offset") % 2).cast("int").alias("partition"),
    "headers",
)
to_kafka(result).start().awaitTermination()
