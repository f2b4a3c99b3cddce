"""Deduplicates, then counts."""

from pyspark.sql import functions as F
from shop import orders, save

unique = orders().withWatermark("ts", "2 minutes").dropDuplicatesWithinWatermark(["id"])
result = unique.groupBy(F.window("ts", "5 minutes"), "shop").count().repartition(3, "count")
result.writeStream.foreachBatch(save).start().awaitTermination()
