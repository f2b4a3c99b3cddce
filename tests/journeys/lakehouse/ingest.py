"""Kafka to bronze: every order as it arrives, with the time of its arrival."""

import sys

from lake import BRONZE, session
from pyspark.sql import functions as F

SCHEMA = "order_id STRING, shop STRING, cents BIGINT, ordered_at TIMESTAMP"

spark = session("ingest")
orders = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", sys.argv[1])
    .option("subscribe", "orders")
    .load()
    .select(F.from_json(F.col("value").cast("string"), SCHEMA).alias("order"))
    .select("order.*")
    .withColumn("ingested_at", F.current_timestamp())
)
(
    orders.writeStream.queryName("bronze")
    .format("delta")
    .option("checkpointLocation", "checkpoints/bronze")
    .start(BRONZE)
    .awaitTermination()
)
