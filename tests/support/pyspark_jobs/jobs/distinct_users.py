"""Deduplication without a watermark."""

from shop import orders, save

result = orders().select("shop", "user").distinct()
result.writeStream.foreachBatch(save).start().awaitTermination()
