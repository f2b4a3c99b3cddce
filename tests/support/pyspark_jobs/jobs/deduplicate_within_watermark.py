"""Repeats of an id with other times."""

from shop import orders, save

result = orders().withWatermark("ts", "2 minutes").dropDuplicatesWithinWatermark(["id"]).select("id", "ts")
result.writeStream.foreachBatch(save).start().awaitTermination()
