"""Counts the pairs of a self-join per window."""

from pyspark.sql import functions as F
from shop import orders, save

first = orders().withWatermark("ts", "1 minute").select("user", "ts")
second = orders().withWatermark("ts", "1 minute").select(F.col("user").alias("other"), F.col("ts").alias("then"))
pairs = first.join(second, F.expr("user = other AND then > ts AND then <= ts + INTERVAL 3 MINUTES"))
result = pairs.groupBy(F.window("ts", "4 minutes")).count()
result.writeStream.foreachBatch(save).start().awaitTermination()
