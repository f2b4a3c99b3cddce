"""Orders and revenue per customer, kept by a `transformWithState` processor and written to a Kafka topic."""

import sys
from decimal import Decimal

from pyspark.sql import Row, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming import StatefulProcessor

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""
ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"


class Totals(StatefulProcessor):
    def init(self, handle):
        self.totals = handle.getValueState("totals", "orders BIGINT, revenue DECIMAL(18, 2)")

    def handleInputRows(self, key, rows, timerValues):
        orders, revenue = self.totals.get() or (0, Decimal(0))
        for row in rows:
            orders += 1
            revenue += row.amount
        self.totals.update((orders, revenue))
        yield Row(customer=key[0], orders=orders, revenue=revenue)

    def close(self):
        pass


bootstrap, source, target, checkpoint = sys.argv[1:]
spark = (
    SparkSession.builder.appName("processor")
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
    .option("maxOffsetsPerTrigger", 100_000)
    .load()
    .select(F.from_json(F.col("value").cast("string"), ORDER).alias("order"))
    .select("order.*")
)
totals = (
    orders.select("customer", "amount")
    .groupBy("customer")
    .transformWithState(
        statefulProcessor=Totals(),
        outputStructType="customer BIGINT, orders BIGINT, revenue DECIMAL(18, 2)",
        outputMode="Update",
        timeMode="None",
    )
)
query = (
    totals.select(F.col("customer").cast("string").alias("key"), F.to_json(F.struct("*")).alias("value"))
    .writeStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("kafka.compression.type", "lz4")
    .option("topic", target)
    .option("checkpointLocation", checkpoint)
    .outputMode("update")
    .start()
)
query.awaitTermination()
