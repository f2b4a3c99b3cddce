"""The latest order of each shop and window, and the lightest."""

from pyspark.sql import functions as F
from shop import orders, save

windows = orders().withWatermark("ts", "6 minutes").groupBy(F.window("ts", "20 minutes", "10 minutes"), "shop")
result = windows.agg(
    F.max_by(F.struct("id", "user", "amount", "tags"), F.struct("ts", "id")).alias("latest"),
    F.min_by("user", F.struct("weight", "id")).alias("lightest"),
    # Only the records of one id tie, and they come from one partition.
    F.min_by("ts", "id").alias("repeated"),
).select("window", "shop", "latest.*", "lightest", "repeated")
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
