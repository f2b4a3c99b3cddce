"""The watermark is defined after a deduplication, and a later stage measures it."""

from pyspark.sql import functions as F
from shop import orders, save

unique = orders().dropDuplicates(["id"]).withWatermark("ts", "3 minutes").where("second(ts) = 0")
result = unique.groupBy(F.window("ts", "5 minutes")).count()
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
