"""Windows that never close."""

from pyspark.sql import functions as F
from shop import orders

result = orders().groupBy(F.window("ts", "10 minutes")).count().select("window.start", "count").orderBy("start")
result.writeStream.outputMode("complete").format("console").start().awaitTermination()
