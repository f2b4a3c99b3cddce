"""Count, sum and maximum of the bids per auction, as updates to a Kafka topic. The scenarios with live input run it."""

import sys

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

BID = "auction BIGINT, price BIGINT, bidder BIGINT, dateTime BIGINT"
ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"

bootstrap, source, target, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("key-totals")
    .config("spark.sql.session.timeZone", "UTC")
    .config("spark.sql.shuffle.partitions", "2")
    .config("spark.sql.streaming.stateStore.providerClass", ROCKSDB)
    .config("spark.sql.streaming.stateStore.rocksdb.changelogCheckpointing.enabled", "true")
    .config("spark.sql.streaming.stateStore.rocksdb.trackTotalNumberOfRows", "false")
    .getOrCreate()
)
bids = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.max.poll.records", 20_000)
    .option("kafka.max.partition.fetch.bytes", 4 * 1024 * 1024)
    .option("kafka.fetch.max.wait.ms", 10)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .option("maxOffsetsPerTrigger", 1_000_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), BID).alias("bid"))
    .select("bid.*")
)
totals = bids.groupBy("auction").agg(
    F.count("*").alias("N"), F.sum("price").alias("TOTAL"), F.max("price").alias("TOP")
)
query = (
    totals.select(F.col("auction").cast("string").alias("key"), F.to_json(F.struct("N", "TOTAL", "TOP")).alias("value"))
    .writeStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.compression.type", "lz4")
    .option("topic", target)
    .option("checkpointLocation", checkpoint)
    .outputMode("update")
    .start()
)
query.awaitTermination()
