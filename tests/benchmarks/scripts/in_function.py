"""Parses orders inside `foreachBatch`, where only Spark can, and appends them to Parquet files."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""

bootstrap, source, target, checkpoint = sys.argv[1:]
spark = SparkSession.builder.appName("parquet").config("spark.sql.session.timeZone", "UTC").getOrCreate()
records = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.max.poll.records", 20_000)
    .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .option("maxOffsetsPerTrigger", 1_000_000)
    .load()
)


def save(batch, _batch_id):
    orders = batch.select(F.from_json(F.col("value").cast("string"), ORDER).alias("order")).select("order.*")
    orders.withColumn("placed", F.timestamp_millis("placed")).write.mode("append").parquet(target)


query = records.writeStream.foreachBatch(save).option("checkpointLocation", checkpoint).start()
query.awaitTermination()
