"""Counts words in complete mode."""

from pyspark.sql import functions as F
from shop import records

words = records().select(F.explode(F.split(F.col("value").cast("string"), "[^a-z]+")).alias("word"))
result = words.groupBy("word").count()
result.writeStream.outputMode("complete").format("memory").queryName("result").start().awaitTermination()
