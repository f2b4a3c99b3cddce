"""Without batches that have no data, an operator's two watermarks differ in every batch."""

from pyspark.sql import functions as F
from shop import orders, save, spark

spark.conf.set("spark.sql.streaming.noDataMicroBatches.enabled", "false")
unique = orders().withWatermark("ts", "1 minute").dropDuplicatesWithinWatermark(["id"])
short = unique.groupBy(F.window("ts", "2 minutes"), "shop").count()
result = short.groupBy(F.window(F.window_time("window"), "4 minutes")).agg(F.sum("count"))
result.writeStream.foreachBatch(save).start().awaitTermination()
