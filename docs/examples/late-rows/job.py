import os

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

spark = SparkSession.builder.config("spark.sql.session.timeZone", "UTC").getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}

rides = (
    spark.readStream.format("kafka")
    .options(**kafka, subscribe="rides", startingOffsets="earliest")
    .load()
    .select(F.from_json(F.col("value").cast("string"), "station STRING, started TIMESTAMP").alias("ride"))
    .select("ride.*")
)
hourly = (
    rides.withWatermark("started", "10 minutes")
    .groupBy("station", F.window("started", "1 hour"))
    .agg(F.count("*").alias("rides"))
    .select("station", F.col("window.start").alias("since"), "rides")
)
(
    hourly.select(F.to_json(F.struct("station", "since")).alias("key"), F.to_json(F.struct("rides")).alias("value"))
    .writeStream.queryName("hourly")
    .outputMode("update")
    .format("kafka")
    .options(**kafka, topic="hourly-rides")
    .start()
    .awaitTermination()
)
