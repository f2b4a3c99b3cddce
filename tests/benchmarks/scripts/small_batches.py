"""Parses orders and writes them to Parquet files, in triggers of 10,000 records."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""

bootstrap, source, target, checkpoint = sys.argv[1:]
spark = SparkSession.builder.appName("parquet").config("spark.sql.session.timeZone", "UTC").getOrCreate()
orders = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.max.poll.records", 20_000)
    .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .option("maxOffsetsPerTrigger", 10_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), ORDER).alias("order"))
    .select("order.*")
    .withColumn("placed", F.timestamp_millis("placed"))
)
query = orders.writeStream.format("parquet").option("path", target).option("checkpointLocation", checkpoint).start()
query.awaitTermination()
