"""Dates follow the session's time zone."""

from pyspark.sql import functions as F
from shop import orders, save, spark

spark.conf.set("spark.sql.session.timeZone", "Pacific/Marquesas")
result = orders().groupBy(F.to_date("ts"), F.hour("ts")).agg(F.max(F.date_format("ts", "HH:mm")))
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
