"""Bronze to silver, which has each order once, and silver to gold, which has each shop's revenue."""

from delta.tables import DeltaTable
from lake import BRONZE, GOLD, SILVER, session
from pyspark.sql import functions as F

spark = session("refine")
spark.sql(f"CREATE TABLE IF NOT EXISTS delta.`{SILVER}` (order_id STRING, shop STRING, cents BIGINT) USING delta")
spark.sql(f"CREATE TABLE IF NOT EXISTS delta.`{GOLD}` (shop STRING, revenue BIGINT) USING delta")


def add_revenue(batch, batch_id):
    sums = batch.groupBy("shop").agg(F.sum("cents").alias("revenue"))
    (
        DeltaTable.forPath(spark, GOLD)
        .alias("gold")
        .merge(sums.alias("new"), "gold.shop = new.shop")
        .whenMatchedUpdate(set={"revenue": "gold.revenue + new.revenue"})
        .whenNotMatchedInsertAll()
        .execute()
    )


(
    spark.readStream.format("delta")
    .load(BRONZE)
    .select("order_id", "shop", "cents")
    .dropDuplicates(["order_id"])
    .writeStream.queryName("silver")
    .format("delta")
    .option("checkpointLocation", "checkpoints/silver")
    .start(SILVER)
)
(
    spark.readStream.format("delta")
    .load(SILVER)
    .writeStream.queryName("gold")
    .foreachBatch(add_revenue)
    .option("checkpointLocation", "checkpoints/gold")
    .start()
)
spark.streams.awaitAnyTermination()
