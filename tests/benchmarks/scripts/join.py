"""Joins each payment to its order if it comes within 30 seconds, and writes the pairs to a Kafka topic."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""
PAYMENT = "payment STRING, order_id STRING, provider STRING, fee DECIMAL(8, 2), paid BIGINT"
ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"

bootstrap, orders_topic, payments_topic, target, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("join")
    .config("spark.sql.session.timeZone", "UTC")
    .config("spark.sql.shuffle.partitions", "2")
    .config("spark.sql.streaming.stateStore.providerClass", ROCKSDB)
    .config("spark.sql.streaming.stateStore.rocksdb.changelogCheckpointing.enabled", "true")
    .config("spark.sql.streaming.stateStore.rocksdb.trackTotalNumberOfRows", "false")
    .config("spark.sql.streaming.join.stateFormatV4.enabled", "true")
    .config("spark.sql.streaming.join.stateFormatVersion", "4")
    .getOrCreate()
)


def events(topic, schema, time):
    return (
        spark.readStream.format("kafka")
        .option("kafka.bootstrap.servers", bootstrap)
        .option("kafka.max.poll.records", 20_000)
        .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
        .option("subscribe", topic)
        .option("startingOffsets", "earliest")
        .option("maxOffsetsPerTrigger", 100_000)
        .load()
        .select(F.from_json(F.col("value").cast("string"), schema).alias("event"))
        .select("event.*")
        .withColumn(time, F.timestamp_millis(time))
        .withWatermark(time, "10 seconds")
    )


paid_orders = events(orders_topic, ORDER, "placed").join(
    events(payments_topic, PAYMENT, "paid"),
    F.expr("id = order_id AND paid >= placed AND paid <= placed + INTERVAL 30 SECONDS"),
)
query = (
    paid_orders.select(
        F.col("id").alias("key"),
        F.to_json(F.struct("payment", "id", "customer", "amount", "provider", "fee")).alias("value"),
    )
    .writeStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.compression.type", "lz4")
    .option("topic", target)
    .option("checkpointLocation", checkpoint)
    .outputMode("append")
    .start()
)
query.awaitTermination()
