"""Orders with the returns that follow them; one user's orders are never matched."""

from pyspark.sql import functions as F
from shop import orders, save

sold = orders().withWatermark("ts", "2 minutes").alias("o")
returned = orders("returns").withWatermark("ts", "1 minute").alias("r")
within = F.expr("o.shop = r.shop AND r.ts >= o.ts AND r.ts < o.ts + INTERVAL 4 MINUTES AND o.user <> 'bo'")
result = sold.join(returned, within, "leftOuter").select("o.id", "o.tags", "r.id", "r.amount")
result.writeStream.foreachBatch(save).start().awaitTermination()
