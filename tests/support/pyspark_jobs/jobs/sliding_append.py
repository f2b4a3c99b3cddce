"""Sliding windows."""

from pyspark.sql import functions as F
from shop import orders, save

result = orders().withWatermark("ts", "2 minutes").groupBy(F.window("ts", "10 minutes", "5 minutes")).agg(F.avg("qty"))
result.writeStream.foreachBatch(save).start().awaitTermination()
