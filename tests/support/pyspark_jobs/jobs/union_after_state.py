"""A deduplicated stream with a plain one."""

from shop import orders, save

result = orders().select("user").distinct().union(orders("returns").select("shop"))
result.writeStream.foreachBatch(save).start().awaitTermination()
