"""Spark pushes one filter below the watermark, and leaves the other above it."""

from pyspark.sql import functions as F
from shop import orders, save

rows = orders().withWatermark("ts", "2 minutes").where("shop != 'rome' AND minute(ts) % 10 < 6")
result = rows.groupBy(F.window("ts", "5 minutes")).count()
result.writeStream.foreachBatch(save).start().awaitTermination()
