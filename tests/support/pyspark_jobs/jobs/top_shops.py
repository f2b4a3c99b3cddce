"""A sorted, limited complete result."""

from pyspark.sql import functions as F
from shop import orders

result = orders().groupBy("shop").agg(F.sum("qty").alias("items")).orderBy(F.desc("items"), "shop").limit(3)
result.writeStream.outputMode("complete").format("console").start().awaitTermination()
