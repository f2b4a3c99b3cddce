"""Aggregates with larger buffers, and expressions around them."""

from pyspark.sql import functions as F
from shop import orders, save

result = (
    orders()
    .groupBy(F.col("qty") % 2)
    .agg(
        F.round(F.stddev("qty"), 6),
        F.round(F.covar_pop("qty", "id"), 4),
        F.count_if(F.col("amount") > 30),
        F.max_by("user", "id"),
        F.bool_or(F.col("shop") == "rome"),
        F.try_sum("id") / F.count("id"),
        F.expr("sum(12 div (qty - 1)) FILTER (WHERE qty > 1)"),
        F.max(F.struct("ts", "tags")),
    )
)
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
