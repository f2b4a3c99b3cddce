"""Orders that have a return in their shop soon after."""

from pyspark.sql import functions as F
from shop import orders, save

sold = orders().withWatermark("ts", "2 minutes").alias("o")
returned = orders("returns").withWatermark("ts", "1 minute").alias("r")
result = sold.join(returned, F.expr("o.shop = r.shop AND r.ts BETWEEN o.ts AND o.ts + INTERVAL 6 MINUTES"), "left_semi")
result.writeStream.foreachBatch(save).start().awaitTermination()
