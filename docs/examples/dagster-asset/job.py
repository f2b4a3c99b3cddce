import os

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}

sales = (
    spark.readStream.format("kafka")
    .options(**kafka, subscribe="till-sales", startingOffsets="earliest")
    .load()
    .select(F.from_json(F.col("value").cast("string"), "shop STRING, cents BIGINT").alias("sale"))
    .select("sale.*")
)
takings = sales.groupBy("shop").agg(F.sum("cents").alias("cents"))
(
    takings.select(F.col("shop").alias("key"), F.to_json(F.struct("shop", "cents")).alias("value"))
    .writeStream.queryName("takings")
    .outputMode("update")
    .format("kafka")
    .options(**kafka, topic="takings")
    .start()
    .awaitTermination()
)
