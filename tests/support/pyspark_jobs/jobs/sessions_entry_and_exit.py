"""The first and last order of sessions that merge."""

from pyspark.sql import functions as F
from shop import orders, save

sessions = orders().withWatermark("ts", "6 minutes").groupBy(F.session_window("ts", "2 minutes"), "shop")
result = sessions.agg(F.min_by("user", F.struct("ts", "id")), F.max_by(F.struct("qty", "tags"), "id"))
result.writeStream.foreachBatch(save).start().awaitTermination()
