"""An inner join without watermarks, on two keys."""

from pyspark.sql import functions as F
from shop import orders, save

returned = orders("returns").select("shop", "weight", F.col("id").alias("return_id"))
result = orders().join(returned, ["shop", "weight"])
result.writeStream.foreachBatch(save).start().awaitTermination()
