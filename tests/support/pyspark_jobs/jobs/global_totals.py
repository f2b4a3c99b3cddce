"""An aggregate without keys."""

from pyspark.sql import functions as F
from shop import orders

result = orders().where("qty > 3").agg(F.count("*").alias("n"), F.sum("amount"), F.min("user"), F.avg("qty"))
result.writeStream.outputMode("complete").format("console").start().awaitTermination()
