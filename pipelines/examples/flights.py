"""Flights that left New York City in 2013: totals for each destination to Kafka, and for each day to Parquet.

An ordinary Structured Streaming job. It also runs with spark-submit.

    rollforward deploy flights.py --pipeline airports -- --brokers localhost:9092 --output /data/days
"""

import argparse

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

parser = argparse.ArgumentParser()
parser.add_argument("--brokers", required=True)
parser.add_argument("--output", required=True)
arguments = parser.parse_args()

spark = SparkSession.builder.appName("airports").config("spark.sql.session.timeZone", "UTC").getOrCreate()

# A cancelled flight has no delay.
SCHEMA = "origin STRING, dest STRING, dep_delay INT, distance INT, time_hour TIMESTAMP"
flights = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", arguments.brokers)
    .option("subscribe", "flights")
    .option("startingOffsets", "earliest")
    .load()
    .select(F.from_json(F.col("value").cast("string"), SCHEMA).alias("flight"))
    .select("flight.*")
)

destinations = flights.groupBy("dest").agg(F.count("*").alias("flights"), F.sum("distance").alias("miles"))
(
    destinations.select(F.col("dest").alias("key"), F.to_json(F.struct("flights", "miles")).alias("value"))
    .writeStream.queryName("destinations")
    .outputMode("update")
    .format("kafka")
    .option("kafka.bootstrap.servers", arguments.brokers)
    .option("topic", "destinations")
    .trigger(processingTime="5 seconds")
    .start()
)

# A day is written once, when the watermark has passed it. The demo replays a year in seconds, so one partition can
# be weeks ahead of another.
days = (
    flights.withWatermark("time_hour", "45 days")
    .groupBy(F.window("time_hour", "1 day"), "origin")
    .agg(F.count("*").alias("flights"), F.max("dep_delay").alias("worst_delay"))
)
(
    days.select(F.to_date("window.start").alias("day"), "origin", "flights", "worst_delay")
    .writeStream.queryName("days")
    .format("parquet")
    .option("checkpointLocation", f"{arguments.output}-checkpoint")
    .trigger(processingTime="5 seconds")
    .start(arguments.output)
)

spark.streams.awaitAnyTermination()
