"""A right outer join in which orders and returns without a shop match each other."""

from pyspark.sql import functions as F
from shop import orders, save

sold = orders().withWatermark("ts", "2 minutes").alias("o")
returned = orders("returns").withWatermark("ts", "1 minute").alias("r")
within = F.expr("o.shop <=> r.shop AND o.ts BETWEEN r.ts - INTERVAL 2 MINUTES AND r.ts")
result = sold.join(returned, within, "rightOuter").select("o.id", "o.shop", "r.id", "r.shop")
result.writeStream.foreachBatch(save).start().awaitTermination()
