"""Deduplication whose keys expire."""

from shop import orders

result = orders().withWatermark("ts", "2 minutes").dropDuplicates(["id", "ts"])
result.writeStream.format("parquet").option("path", "out").start().awaitTermination()
