"""Orders through three Delta tables: as they came to bronze, parsed and deduplicated to silver, and summed into gold."""

import sys

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

ORDER = """id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), weight DOUBLE,
    shipping STRUCT<method: STRING, zip: STRING>, tags ARRAY<STRING>, note STRING, placed BIGINT"""
COLUMNS = {
    "bronze": "value STRING, partition INT, offset BIGINT, timestamp TIMESTAMP",
    "silver": "id STRING, customer BIGINT, country STRING, amount DECIMAL(12, 2), placed TIMESTAMP",
    "gold": "shop BIGINT, n BIGINT, total DECIMAL(22, 2)",
}

bootstrap, source, lake, checkpoints = sys.argv[1:]
spark = (
    SparkSession.builder.appName("lakehouse")
    .config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
    .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
    .getOrCreate()
)
for table, columns in COLUMNS.items():
    spark.sql(f"CREATE TABLE IF NOT EXISTS delta.`{lake}/{table}` ({columns}) USING delta")


def add_to_totals(orders: DataFrame, batch_id: int) -> None:
    shops = orders.groupBy((F.col("customer") % 100).alias("shop"))
    shops.agg(F.count("*").alias("n"), F.sum("amount").alias("total")).createOrReplaceTempView("added")
    orders.sparkSession.sql(f"""
        MERGE INTO delta.`{lake}/gold` AS gold USING added ON gold.shop = added.shop
        WHEN MATCHED THEN UPDATE SET n = gold.n + added.n, total = gold.total + added.total
        WHEN NOT MATCHED THEN INSERT *
    """)


(
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", bootstrap)
    .option("subscribe", source)
    .option("startingOffsets", "earliest")
    .load()
    .select(F.col("value").cast("string"), "partition", "offset", "timestamp")
    .writeStream.format("delta")
    .queryName("bronze")
    .option("checkpointLocation", f"{checkpoints}/bronze")
    .start(f"{lake}/bronze")
)
(
    spark.readStream.format("delta")
    .load(f"{lake}/bronze")
    .select(F.from_json("value", ORDER).alias("order"))
    .select("order.id", "order.customer", "order.country", "order.amount", "order.placed")
    .withColumn("placed", F.timestamp_millis("placed"))
    .withWatermark("placed", "1 minute")
    .dropDuplicates(["id", "placed"])
    .writeStream.format("delta")
    .queryName("silver")
    .option("checkpointLocation", f"{checkpoints}/silver")
    .start(f"{lake}/silver")
)
(
    spark.readStream.format("delta")
    .load(f"{lake}/silver")
    .writeStream.foreachBatch(add_to_totals)
    .queryName("gold")
    .option("checkpointLocation", f"{checkpoints}/gold")
    .start()
)
spark.streams.awaitAnyTermination()
