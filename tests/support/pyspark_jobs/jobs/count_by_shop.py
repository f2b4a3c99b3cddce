"""Running totals in update mode."""

from pyspark.sql import functions as F
from shop import orders, save

result = orders().groupBy("shop").agg(F.count("*"), F.count("amount"), F.sum("amount"), F.avg("amount"), F.max("ts"))
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
