"""Joins with static tables, of which one is a cached aggregate."""

from shop import orders, regions, save

sizes = regions().groupBy("region").count().cache()
result = sizes.join(orders().join(regions(), "shop", "left"), "region", "right").select("id", "region", "count")
result.writeStream.foreachBatch(save).start().awaitTermination()
