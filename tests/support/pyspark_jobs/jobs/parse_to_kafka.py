"""Parses, filters and writes JSON to Kafka."""

from pyspark.sql import functions as F
from shop import orders, to_kafka

large = orders().where("amount > 20").withColumn("total", F.col("amount") * F.col("qty"))
result = large.select(F.col("shop").alias("key"), F.to_json(F.struct("id", "total", "ts")).alias("value"))
to_kafka(result, topic="large").start().awaitTermination()
