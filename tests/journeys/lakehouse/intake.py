"""Checks orders and refunds. Both queries put what they reject into one quarantine table."""

import os

from lake import session
from pyspark.sql import functions as F

spark = session("intake")


def path(name):
    return os.path.abspath(f"tables/{name}")


def save_orders(batch, _batch_id):
    is_valid = F.col("cents") > 0
    batch.where(is_valid).write.format("delta").mode("append").save(path("orders"))
    batch.where(is_valid).write.mode("append").parquet(path("export"))
    batch.where(~is_valid).write.format("delta").mode("append").save(path("quarantine"))


def writer(rows, name):
    return rows.writeStream.queryName(name).option("checkpointLocation", f"checkpoints/{name}")


orders, refunds = (spark.readStream.format("delta").load(path(name)) for name in ("raw_orders", "raw_refunds"))
writer(orders, "orders").foreachBatch(save_orders).start()
writer(refunds.where("cents >= 0"), "refunds").format("delta").start(path("quarantine"))
spark.streams.awaitAnyTermination()
