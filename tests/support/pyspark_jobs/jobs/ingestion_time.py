"""Groups by the time of processing, and stamps each result with it."""

from pyspark.sql import functions as F
from shop import orders, save

rows = orders().withColumn("seen", F.current_timestamp()).observe("input", F.count("id"))
era = (F.year(F.current_date()) / 10_000).cast("int")
totals = rows.groupBy(era, "shop").agg(F.count("id"), (F.max("seen") <= F.current_timestamp()).alias("is_past"))
totals.writeStream.outputMode("complete").foreachBatch(save).start().awaitTermination()
