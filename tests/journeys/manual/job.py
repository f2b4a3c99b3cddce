# job.py
import sys
from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": sys.argv[1]}
orders = spark.readStream.format("kafka").options(**kafka).option("subscribe", "orders").load()
totals = orders.groupBy("key").count().selectExpr("key", "CAST(count AS STRING) AS value")
query = totals.writeStream.format("kafka").options(**kafka).option("topic", "totals").outputMode("update").start()
query.awaitTermination()
