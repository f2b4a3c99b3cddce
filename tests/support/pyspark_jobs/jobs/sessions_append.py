"""Sessions that merge, touch and close."""

from pyspark.sql import functions as F
from shop import orders, save

sessions = orders().withWatermark("ts", "6 minutes").groupBy(F.session_window("ts", "2 minutes"), "shop")
result = sessions.agg(F.count("*"), F.sum("amount"), F.sort_array(F.collect_list("id")))
result.writeStream.foreachBatch(save).start().awaitTermination()
