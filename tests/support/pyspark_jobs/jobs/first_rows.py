"""A limit on the whole stream."""

from pyspark.sql import functions as F
from shop import orders

result = orders().limit(30).select(F.lit(1).alias("one"))
result.writeStream.format("console").start().awaitTermination()
