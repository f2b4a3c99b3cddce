from common import GOLD, SILVER, create_table, spark
from delta.tables import DeltaTable
from pyspark.sql import functions as F


def add_revenue(batch, batch_id):
    # After a crash, Spark repeats a batch. With these options, Delta skips one that it has committed.
    query_id = spark.sparkContext.getLocalProperty("sql.streaming.queryId")
    batch.sparkSession.conf.set("spark.databricks.delta.write.txnAppId", query_id)
    batch.sparkSession.conf.set("spark.databricks.delta.write.txnVersion", batch_id)
    sums = batch.groupBy("shop").agg(F.sum("cents").alias("cents"))
    (
        DeltaTable.forPath(batch.sparkSession, GOLD)
        .alias("gold")
        .merge(sums.alias("new"), "gold.shop = new.shop")
        .whenMatchedUpdate(set={"cents": "gold.cents + new.cents"})
        .whenNotMatchedInsertAll()
        .execute()
    )


create_table(GOLD, "shop STRING, cents BIGINT")
(
    spark.readStream.format("delta")
    .load(SILVER)
    .writeStream.queryName("revenue")
    .foreachBatch(add_revenue)
    .option("checkpointLocation", "lake/checkpoints/gold")
    .start()
    .awaitTermination()
)
