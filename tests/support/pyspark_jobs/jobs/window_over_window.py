"""Windows over the results of windows."""

from pyspark.sql import functions as F
from shop import orders, save

short = orders().withWatermark("ts", "2 minutes").groupBy(F.window("ts", "2 minutes"), "shop").count()
result = short.groupBy(F.window("window", "10 minutes")).agg(F.max("count"), F.sum("count"))
result.writeStream.foreachBatch(save).start().awaitTermination()
