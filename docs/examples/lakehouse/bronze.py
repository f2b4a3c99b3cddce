import os

from common import BRONZE, ORDER, create_table, spark
from pyspark.sql import functions as F

kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}
create_table(BRONZE, ORDER)
(
    spark.readStream.format("kafka")
    .options(**kafka, subscribe="shop-orders", startingOffsets="earliest")
    .load()
    .select(F.from_json(F.col("value").cast("string"), ORDER).alias("o"))
    .selectExpr("o.order_id", "o.shop", "o.cents AS cents")
    .writeStream.queryName("raw")
    .format("delta")
    .option("checkpointLocation", "lake/checkpoints/bronze")
    .start(BRONZE)
    .awaitTermination()
)
