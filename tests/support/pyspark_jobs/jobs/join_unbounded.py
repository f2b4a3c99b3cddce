"""An inner join without watermarks, on two keys."""

from pyspark.sql import functions as F
from shop import orders, save

returned = orders("returns").select("shop", "weight", F.col("id").alias("return_id"))
# Spark's streaming join would match the NULLs of a floating-point key; ours, like its batch join, does not.
result = orders().join(returned.where("weight IS NOT NULL"), ["shop", "weight"])
result.writeStream.foreachBatch(save).start().awaitTermination()
