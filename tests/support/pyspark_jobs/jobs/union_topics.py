"""Orders and returns as one stream."""

from pyspark.sql import functions as F
from shop import orders

sold = orders().select("id", "amount", F.lit("sale").alias("kind"))
result = sold.unionByName(orders("returns").select((-F.col("amount")).alias("amount"), "id"), allowMissingColumns=True)
result.writeStream.format("json").option("path", "out").start().awaitTermination()
