"""The slower of two streams decides when windows close."""

from pyspark.sql import functions as F
from shop import orders, save

both = orders().withWatermark("ts", "2 minutes").union(orders("returns").withWatermark("ts", "1 minute"))
result = both.groupBy(F.window("ts", "5 minutes")).count()
result.writeStream.foreachBatch(save).start().awaitTermination()
