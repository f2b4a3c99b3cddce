"""What the jobs in this folder share: the session, and the shop's two topics."""

import os

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

SERVERS = os.environ.get("KAFKA_SERVERS", "localhost:9092")
ORDER = (
    "id long, shop string, user string, amount decimal(10,2), weight double, qty int, ts timestamp, tags array<string>"
)
spark = SparkSession.builder.appName("shop").getOrCreate()


def records(topics="orders", **options):
    reader = spark.readStream.format("kafka").option("kafka.bootstrap.servers", SERVERS)
    return reader.options(subscribe=topics, startingOffsets="earliest", **options).load()


def orders(topic="orders"):
    return records(topic).select(F.from_json(F.col("value").cast("string"), ORDER).alias("o")).select("o.*")


def regions():
    return spark.createDataFrame(
        [("oslo", "north"), ("umea", "north"), ("rome", "south")], "shop string, region string"
    )


def to_kafka(frame, **options):
    return frame.writeStream.format("kafka").option("kafka.bootstrap.servers", SERVERS).options(**options)


def save(batch, batch_id):
    print(batch_id, batch.count())
