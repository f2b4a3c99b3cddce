"""A count and the greatest body of each document, as updates to a Kafka topic."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"

bootstrap, source, target, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("documents")
    .config("spark.sql.session.timeZone", "UTC")
    .config("spark.sql.shuffle.partitions", "2")
    .config("spark.sql.streaming.stateStore.providerClass", ROCKSDB)
    .config("spark.sql.streaming.stateStore.rocksdb.changelogCheckpointing.enabled", "true")
    .config("spark.sql.streaming.stateStore.rocksdb.trackTotalNumberOfRows", "false")
    .getOrCreate()
)
documents = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.max.poll.records", 20_000)
    .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .option("maxOffsetsPerTrigger", 250_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), "id STRING, body STRING").alias("document"))
    .select("document.*")
)
counts = documents.groupBy("id").agg(F.count("*").alias("N"), F.max("body").alias("BODY"))
query = (
    counts.select(F.col("id").alias("key"), F.to_json(F.struct("N", "BODY")).alias("value"))
    .writeStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.compression.type", "lz4")
    .option("topic", target)
    .option("checkpointLocation", checkpoint)
    .outputMode("update")
    .start()
)
query.awaitTermination()
