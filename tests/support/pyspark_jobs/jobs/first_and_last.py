"""The first and last order of each id, which all come from one partition."""

from pyspark.sql import functions as F
from shop import orders, save

result = orders().where("id IS NOT NULL").groupBy("id").agg(F.first("ts"), F.last("ts"))
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
