"""Writes a shipping label for each heavy order that is not picked up to a Kafka topic."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""

bootstrap, source, target, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("stateless")
    .config("spark.sql.session.timeZone", "UTC")
    .config("spark.sql.shuffle.partitions", "2")
    .getOrCreate()
)
orders = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.max.poll.records", 20_000)
    .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .option("maxOffsetsPerTrigger", 1_000_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), ORDER).alias("order"))
    .select("order.*")
)
labels = orders.where((F.col("weight") >= 25) & (F.col("shipping.method") != "pickup_point")).select(
    F.substring("id", 3, 9).alias("serial"),
    F.concat_ws("-", F.upper("country"), "shipping.zip").alias("region"),
    F.when(F.col("amount") >= 400, "insured")
    .when(F.col("amount") >= 100, "tracked")
    .otherwise("plain")
    .alias("service"),
    "customer",
    "amount",
)
query = (
    labels.select(F.col("customer").cast("string").alias("key"), F.to_json(F.struct("*")).alias("value"))
    .writeStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.compression.type", "lz4")
    .option("topic", target)
    .option("checkpointLocation", checkpoint)
    .outputMode("append")
    .start()
)
query.awaitTermination()
