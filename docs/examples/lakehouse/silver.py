from common import BRONZE, ORDER, SILVER, create_table, spark

create_table(SILVER, ORDER)
(
    spark.readStream.format("delta")
    .load(BRONZE)
    .dropDuplicates(["order_id"])
    .where("cents > 0")
    .writeStream.queryName("orders")
    .format("delta")
    .option("checkpointLocation", "lake/checkpoints/silver")
    .start(SILVER)
    .awaitTermination()
)
