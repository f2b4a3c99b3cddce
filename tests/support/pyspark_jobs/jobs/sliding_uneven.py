"""Sliding windows whose length is no multiple of the slide, with an offset."""

from pyspark.sql import functions as F
from shop import orders

result = (
    orders()
    .withWatermark("ts", "2 minutes")
    .groupBy(F.window("ts", "7 minutes", "3 minutes", "1 minute"), "shop")
    .count()
)
result.writeStream.outputMode("update").format("console").start().awaitTermination()
