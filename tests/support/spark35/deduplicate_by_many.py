"""Deduplication by more than four columns, which Spark 3.5 and Spark 4 put into different orders in the state's key."""

from pyspark.sql import functions as F
from shop import orders, save

rows = orders().withColumns({"even": F.col("id") % 2, "large": (F.col("qty") > 2).cast("long"), "zone": F.lit("eu")})
keys = ["shop", "user", "even", "large", "zone"]
rows.dropDuplicates(keys).select(keys).writeStream.foreachBatch(save).start().awaitTermination()
