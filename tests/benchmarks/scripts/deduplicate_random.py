"""Writes each order once to Parquet files, and remembers its id for at least half an hour."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""
ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"

bootstrap, source, target, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("deduplicate-random")
    .config("spark.sql.session.timeZone", "UTC")
    .config("spark.sql.shuffle.partitions", "2")
    .config("spark.sql.streaming.stateStore.providerClass", ROCKSDB)
    .config("spark.sql.streaming.stateStore.rocksdb.changelogCheckpointing.enabled", "true")
    .config("spark.sql.streaming.stateStore.rocksdb.trackTotalNumberOfRows", "false")
    .getOrCreate()
)
orders = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.max.poll.records", 20_000)
    .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .option("maxOffsetsPerTrigger", 400_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), ORDER).alias("order"))
    .select("order.*")
    .withColumn("placed", F.timestamp_millis("placed"))
)
query = (
    orders.withWatermark("placed", "30 minutes")
    .dropDuplicatesWithinWatermark(["id"])
    .writeStream.format("parquet")
    .option("path", target)
    .option("checkpointLocation", checkpoint)
    .start()
)
query.awaitTermination()
