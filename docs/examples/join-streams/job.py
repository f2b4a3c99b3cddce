import os

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}


def read(topic, schema):
    return (
        spark.readStream.format("kafka")
        .options(**kafka, subscribe=topic, startingOffsets="earliest")
        .load()
        .select(F.from_json(F.col("value").cast("string"), schema).alias("row"))
        .select("row.*")
    )


bookings = read("bookings", "booking STRING, guest STRING, booked TIMESTAMP").withWatermark("booked", "5 minutes")
payments = read("payments", "reference STRING, cents BIGINT, paid TIMESTAMP").withWatermark("paid", "5 minutes")
in_time = F.expr("reference = booking AND paid BETWEEN booked AND booked + INTERVAL 30 MINUTES")
outcomes = bookings.join(payments, in_time, "leftOuter").withColumn(
    "outcome", F.when(F.col("paid").isNull(), "expired").otherwise("paid")
)
(
    outcomes.select(F.col("booking").alias("key"), F.to_json(F.struct("guest", "outcome", "cents")).alias("value"))
    .writeStream.queryName("outcomes")
    .format("kafka")
    .options(**kafka, topic="booking-outcomes")
    .start()
    .awaitTermination()
)
