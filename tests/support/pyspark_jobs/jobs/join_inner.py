"""An inner join whose bounds exclude both ends, on a key that is computed."""

from pyspark.sql import functions as F
from shop import orders, save

sold = orders().withWatermark("ts", "2 minutes").alias("o")
returned = orders("returns").withWatermark("ts", "3 minutes").alias("r")
near = F.expr("upper(o.shop) = upper(r.shop) AND r.ts > o.ts - INTERVAL 1 MINUTE AND r.ts < o.ts + INTERVAL 2 MINUTES")
result = sold.join(returned, near).select("o.id", "o.ts", "r.id", "r.ts")
result.writeStream.foreachBatch(save).start().awaitTermination()
