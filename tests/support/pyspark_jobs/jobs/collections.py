"""Aggregates whose buffers are objects."""

from pyspark.sql import functions as F
from shop import orders, save

result = (
    orders()
    .groupBy("shop")
    .agg(
        F.sort_array(F.collect_list("qty")),
        F.sort_array(F.collect_set("user")),
        F.approx_count_distinct("user"),
        F.percentile_approx("amount", [0.5, 0.9]),
        F.median("qty"),
    )
)
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
