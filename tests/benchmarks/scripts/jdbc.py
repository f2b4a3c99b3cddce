"""Orders and revenue per customer, with each trigger's changed rows appended to a PostgreSQL table."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""
ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"

bootstrap, source, url, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("jdbc")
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
    .option("maxOffsetsPerTrigger", 1_000_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), ORDER).alias("order"))
    .select("order.*")
)
totals = orders.groupBy("customer").agg(F.count("*").alias("orders"), F.sum("amount").alias("revenue"))


def save(batch, batch_id):
    batch.write.jdbc(url, "results", mode="append", properties={"driver": "org.postgresql.Driver"})


query = totals.writeStream.foreachBatch(save).option("checkpointLocation", checkpoint).outputMode("update").start()
query.awaitTermination()
