"""Sessions whose gap depends on the row, in complete mode."""

from pyspark.sql import functions as F
from shop import orders, save

gap = F.when(F.col("qty") > 3, "6 minutes").when(F.col("qty") > 1, "1 minute").otherwise("0 seconds")
result = orders().withWatermark("ts", "1 minute").groupBy("user", F.session_window("ts", gap)).count()
result.writeStream.outputMode("complete").foreachBatch(save).start().awaitTermination()
