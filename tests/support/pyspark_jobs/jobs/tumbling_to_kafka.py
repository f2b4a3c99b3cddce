"""Updates of windows to Kafka."""

from pyspark.sql import functions as F
from shop import orders, to_kafka

counts = (
    orders().withWatermark("ts", "2 minutes").groupBy(F.window("ts", "5 minutes"), "shop").count().where("count > 1")
)
result = counts.select(F.col("shop").alias("key"), F.to_json(F.struct("window", "count")).alias("value"))
to_kafka(result, topic="counts").outputMode("update").start().awaitTermination()
