"""Keys that are NaN, negative zero, null, arrays, structs and maps."""

from pyspark.sql import functions as F
from shop import orders, save

result = (
    orders()
    .groupBy("weight", F.slice("tags", 1, 1), F.struct(F.col("qty") > 2), F.create_map(F.lit(1), F.col("qty") > 4))
    .count()
)
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
