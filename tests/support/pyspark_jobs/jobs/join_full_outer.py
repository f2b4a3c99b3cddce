"""A full outer join with bounds on both sides and a condition on both rows."""

from pyspark.sql import functions as F
from shop import orders, save

# Spark's streaming full join matches null keys with each other, unlike its batch join and ours.
sold = orders().where("shop IS NOT NULL").withWatermark("ts", "2 minutes").alias("o")
returned = orders("returns").withWatermark("ts", "1 minute").alias("r")
near = F.col("r.ts").between(F.expr("o.ts - INTERVAL 3 MINUTES"), F.expr("o.ts + INTERVAL 3 MINUTES"))
result = sold.join(returned, (F.col("o.shop") == F.col("r.shop")) & near & (F.col("o.qty") != F.col("r.qty")), "full")
result.writeStream.foreachBatch(save).start().awaitTermination()
