"""Closed windows to Parquet."""

from pyspark.sql import functions as F
from shop import orders

result = (
    orders()
    .withWatermark("ts", "2 minutes")
    .groupBy(F.window("ts", "5 minutes"), "shop")
    .agg(F.sum("amount").alias("total"))
)
result.writeStream.format("parquet").option("path", "out").start().awaitTermination()
