"""Orders from Kafka into three Delta tables, a folder and two topics. All files are in S3."""

import os

from delta.tables import DeltaTable
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

LAKE = "s3a://rollforward/lake"
ORDER = "id STRING, shop STRING, cents BIGINT, at TIMESTAMP"
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}
builder = (
    SparkSession.builder.config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
    .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
    .config("spark.sql.streaming.checkpointLocation", f"{LAKE}/checkpoints")
    .config("spark.sql.shuffle.partitions", "2")
    .config("spark.hadoop.fs.s3a.endpoint", os.environ["S3"])
    .config("spark.hadoop.fs.s3a.endpoint.region", "us-east-1")
    .config("spark.hadoop.fs.s3a.path.style.access", "true")
    .config("spark.hadoop.fs.s3a.access.key", os.environ["S3_KEY"])
    .config("spark.hadoop.fs.s3a.secret.key", os.environ["S3_SECRET"])
)
spark = builder.getOrCreate()
spark.sql(f"CREATE TABLE IF NOT EXISTS delta.`{LAKE}/silver` ({ORDER}, loaded TIMESTAMP) USING delta")
spark.sql(
    f"CREATE TABLE IF NOT EXISTS delta.`{LAKE}/gold` (shop STRING, cents BIGINT, updated TIMESTAMP) USING delta "
    "TBLPROPERTIES (delta.enableDeletionVectors = true)"
)


def add_revenue(batch, _batch_id):
    sums = batch.groupBy("shop").agg(F.sum("cents").alias("cents")).withColumn("updated", F.current_timestamp())
    gold = DeltaTable.forPath(batch.sparkSession, f"{LAKE}/gold").alias("gold")
    merge = gold.merge(sums.alias("new"), "gold.shop = new.shop")
    added = {"cents": "gold.cents + new.cents", "updated": "new.updated"}
    merge.whenMatchedUpdate(set=added).whenNotMatchedInsertAll().execute()


def to_topic(frame, name):
    records = frame.select(F.to_json(F.struct("*")).alias("value"))
    records.writeStream.queryName(name).format("kafka").options(**kafka, topic=name).start()


records = spark.readStream.format("kafka").options(**kafka, subscribe="orders", startingOffsets="earliest").load()
orders = records.select(F.from_json(F.col("value").cast("string"), ORDER).alias("o")).select("o.*")
valid = orders.where("cents > 0").withColumn("loaded", F.current_timestamp())
valid.writeStream.queryName("silver").format("delta").start(f"{LAKE}/silver")
spark.readStream.format("delta").load(f"{LAKE}/silver").writeStream.queryName("gold").foreachBatch(add_revenue).start()
orders.select("id", "cents").writeStream.queryName("export").format("parquet").start(f"{LAKE}/export")
to_topic(orders.withWatermark("at", "1 hour").groupBy(F.window("at", "10 minutes")).count(), "counts")
to_topic(orders.select("id", F.upper("shop").alias("label")), "labels")
spark.streams.awaitAnyTermination()
