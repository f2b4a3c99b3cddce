"""Joins two windowed counts on their window."""

from pyspark.sql import functions as F
from shop import orders, save


def counted(topic):
    return (
        orders(topic)
        .withWatermark("ts", "1 minute")
        .groupBy(F.window("ts", "5 minutes"))
        .agg(F.count("*").alias(topic))
    )


result = counted("orders").join(counted("returns"), "window", "left")
result.writeStream.foreachBatch(save).start().awaitTermination()
